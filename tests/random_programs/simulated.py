"""Runs a gradient program in `simulate`, and checks each step."""

import torch

import ptcollect as pc
from tests.random_programs.gradients import make_gradients, make_templates
from tests.random_programs.laws import check_purity, check_strides
from tests.random_programs.options import draw_program, is_stated_deadlock, set_up
from tests.random_programs.oracle import Oracle, find_peak, read_residuals
from tests.random_programs.pipelines import build_pipeline

# A theme that is listed twice is drawn twice as often.
THEMES = (
    *("any", "any", "overflow", "overflow", "residuals", "residuals", "residuals"),
    *("widening", "recipes", "custom transforms", "custom reducers", "routes", "local scales", "sums on nodes"),
    *("custom codecs", "custom codecs", "long runs", "one encoding"),
)


def draw(name):
    return draw_program(name, themes=THEMES)


def check(program):
    """Check the program, and return each step's `Simulation`."""
    options = {
        "loss_scale": program.scale,
        "missing": "zeros",
        "backend": program.backend,
        "nodes": list(program.world),
        "axes": program.axes,
        "link": pc.Link("1Gbit", latency="1ms") if program.link else None,
        # The adapters find missing gradients without the check.
        "check": program.check if program.adapter == "simulate" else "every_step",
    }
    oracle, runs = Oracle(program), []
    with set_up(program):
        pipeline = build_pipeline(program)
        states = [pipeline.init(make_templates(program))] * program.world_size
        for step in program.steps:
            inputs, originals = make_gradients(program, step), make_gradients(program, step)
            try:
                run = pc.simulate(pipeline, inputs, states, weights=step.weights, **options)
            except pc.PipelineError as error:
                if is_stated_deadlock(program, error):
                    return runs
                raise
            for rank, results in enumerate(run.trees):
                check_purity(inputs[rank], originals[rank], results)
                check_strides(program, results)
            oracle.check_step(step, originals, run.trees, run.states)
            states = run.states
            runs.append(run)
        if program.vmap:
            check_vmap(program, pipeline, runs[0])
        if program.resize and program.axes is None:
            check_resize(program, oracle, states, pc.reshard(pipeline, states, program.resize))
    return runs


def check_vmap(program, pipeline, first_run):
    """Check the first step under `vmap` against the oracle, and against `simulate` if rounding cannot change a code."""
    inputs = make_gradients(program, program.steps[0])
    batch = {path: torch.stack([tree[path] for tree in inputs]) for path in program.leaves}
    means = pc.vmap(lambda tree: pipeline.update(tree, pipeline.init(tree))[0])(batch)
    results = [{path: mean[rank] for path, mean in means.items()} for rank in range(program.world_size)]
    Oracle(program).check_step(program.steps[0], inputs, results)
    if program.has_theme("one encoding"):
        for path, expected in first_run.trees[0].items():
            error = find_peak(results[0][path] - expected)
            assert error <= 1e-5 * program.magnitude, f"{path}: vmap and simulate differ by {error:.3g}"


def check_resize(program, oracle, states, resized_states):
    """Law 15: the residuals keep their mean over the ranks, or their sum if the reducer computes one."""
    factor = 1 if program.reducer == "sum" else program.resize / program.world_size
    resized = oracle.sum_residuals(resized_states)
    for path, total in oracle.sum_residuals(states).items():
        bound = 1e-5 * program.resize * sum(find_peak(read_residuals(state)[path]) for state in states)
        assert find_peak(resized[path] - factor * total) <= bound, f"{path}: another world size changes the residual"
