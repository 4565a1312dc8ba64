"""Tests pipelines with DeepSpeed against float64 training in one process. `make test-deepspeed` runs this.

DeepSpeed keeps its groups in globals and is slow to import, so each fixture runs all its cases on one set of ranks.
"""

import contextlib
import io
import logging
import os
import re
import warnings
from collections import defaultdict
from functools import cache, partial
from typing import NamedTuple

import pytest
import torch
import torch.distributed as dist
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import ptcollect as pc
from tests.support.ranks import run

STEPS, PERIOD, OUTER_RATE = 6, 2, 0.5
DILOCO = f"chain(diloco({PERIOD}, outer=sgd({OUTER_RATE})), average())"
TWO_WAYS = r"enable_backward_allreduce = False.*examples/deepspeed_nodes\.py"
EXACT = 2e-6


def build_model(dtype=torch.float32):
    """Return a model and an optimizer with two parameter groups, so that ZeRO makes two partitions."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(7, 7) for _ in range(3))).to(dtype)
    groups = [{"params": [layer.weight for layer in model]}, {"params": [layer.bias for layer in model], "lr": 0.02}]
    return model, torch.optim.AdamW(groups, lr=0.01, eps=1e-3)


def draw_batch(rank, step):
    return torch.randn(4, 7, generator=torch.Generator().manual_seed(10 * step + rank))


def train_reference(replica_ranks, has_rounds):
    """Train a float64 reference in one process, and return the first replica's final weights.

    `replica_ranks` lists the ranks whose batches each model replica trains on. `has_rounds` adds DiLoCo outer steps.
    """
    replicas = [build_model(torch.float64) for _ in replica_ranks]
    anchor = parameters_to_vector(replicas[0][0].parameters()).detach()
    for step in range(STEPS):
        for ranks, (model, optimizer) in zip(replica_ranks, replicas, strict=True):
            optimizer.zero_grad()
            model(torch.cat([draw_batch(rank, step) for rank in ranks]).double()).square().mean().backward()
            optimizer.step()
        if has_rounds and (step + 1) % PERIOD == 0:
            mean = torch.stack([parameters_to_vector(model.parameters()) for model, _ in replicas]).mean(0).detach()
            anchor = anchor.lerp(mean, OUTER_RATE)
            for model, _ in replicas:
                vector_to_parameters(anchor.clone(), model.parameters())
    return parameters_to_vector(replicas[0][0].parameters()).detach()


@cache
def import_deepspeed():
    os.environ["DS_ACCELERATOR"] = "cpu"
    logging.disable(logging.WARNING)
    warnings.filterwarnings("ignore", ".*torch.* is deprecated")  # DeepSpeed calls old names of collectives
    import deepspeed

    deepspeed.ops.__compatible_ops__ = defaultdict(bool)  # so that nothing is compiled
    return deepspeed


def start_engine(model, optimizer, stage, mpu=None, bucket=60, **config):
    config |= {"train_micro_batch_size_per_gpu": 4, "gradient_clipping": 0.0}
    config["zero_optimization"] = {"stage": stage, "reduce_bucket_size": bucket}
    return import_deepspeed().initialize(model=model, optimizer=optimizer, config=config, mpu=mpu)[0]


def train(engine, steps=range(STEPS), before_step=lambda: None):
    """Train the DeepSpeed `engine` for `steps`, and return its full weights as one float64 vector."""
    dtype = next(engine.parameters()).dtype
    for step in steps:
        engine.backward(engine(draw_batch(dist.get_rank(), step).to(dtype)).square().mean())
        before_step()
        engine.step()
    with import_deepspeed().zero.GatheredParameters(list(engine.parameters())):
        return parameters_to_vector(engine.parameters()).detach().double()


class Outcome(NamedTuple):
    weights: torch.Tensor | None
    error: str
    warnings: list[str]


def record_outcome(case):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", RuntimeWarning)
        try:
            weights, error = case(), ""
        except pc.PipelineError as refusal:
            weights, error = None, str(refusal)
    return Outcome(weights, error, [str(each.message) for each in caught])


def train_with_attach(pipeline, stage, *, target="module", is_off=False, groups=None, **config):
    model, optimizer = build_model()
    attach = partial(pc.attach, pipeline, optimizer=optimizer, group=groups and groups.between_nodes)
    with contextlib.ExitStack() as cleanup:
        if target == "module first":
            cleanup.callback(attach(model).remove)
        engine = start_engine(model, optimizer, stage, groups, **config)
        if target == "module":
            cleanup.callback(attach(model).remove)
        engine.enable_backward_allreduce = not is_off
        if target == "engine":
            cleanup.callback(attach(engine).remove)
        return train(engine)


def train_with_sync_grads(pipeline, *, is_off=True, **config):
    engine, state = start_engine(*build_model(), 0, **config), None
    engine.enable_backward_allreduce = not is_off

    def sync():
        nonlocal state
        state = pc.sync_grads(pipeline, engine.module, state)

    return train(engine, before_step=sync)


def assert_matches(outcome, replica_ranks, pipeline, tolerance=EXACT):
    assert not outcome.error
    expected = train_reference(replica_ranks, has_rounds=pipeline == DILOCO)
    torch.testing.assert_close(outcome.weights, expected, rtol=0, atol=tolerance)


# An engine over all ranks ---------------------------------------------------------------------------------------------

BF16 = {"bf16": {"enabled": True}}  # ZeRO-0 then keeps the weights and Adam's state in bfloat16
SILENT = {  # the case, the data of each replica, the pipeline and the tolerance
    "two lines": (train_with_sync_grads, [[0, 1]], "dense", EXACT),
    "two lines, int8": (train_with_sync_grads, [[0, 1]], "int8", 5e-3),
    "two lines, bf16": (partial(train_with_sync_grads, **BF16), [[0, 1]], "dense", 2e-2),
    "off, module": (partial(train_with_attach, stage=0, is_off=True), [[0], [1]], DILOCO, EXACT),
    "off, engine": (partial(train_with_attach, stage=0, is_off=True, target="engine"), [[0, 1]], "dense", EXACT),
}
WARNED = {
    "sync_grads": (partial(train_with_sync_grads, is_off=False), "dense"),
    "gradients": (partial(train_with_attach, stage=0), "dense"),
    "rounds": (partial(train_with_attach, stage=0), DILOCO),
    "attached before the engine": (partial(train_with_attach, stage=0, target="module first"), DILOCO),
    "ZeRO-1": (partial(train_with_attach, stage=1), "dense"),
    "ZeRO-2 in one bucket": (partial(train_with_attach, stage=2, bucket=1000), "dense"),
    "ZeRO-3": (partial(train_with_attach, stage=3), "dense"),
}
UNDONE = {
    "rounds under ZeRO-1": (partial(train_with_attach, stage=1), DILOCO),
    "rounds under ZeRO-3": (partial(train_with_attach, stage=3), DILOCO),
}
REFUSED = {
    "the engine": (partial(train_with_attach, stage=0, target="engine"), "dense"),
    "ZeRO-2 in several buckets": (partial(train_with_attach, stage=2), "dense"),
}


def run_world_cases(rank, n):
    import_deepspeed()
    cases = {name: (case, pipeline) for name, (case, _, pipeline, _) in SILENT.items()} | WARNED | UNDONE | REFUSED
    return {name: record_outcome(partial(case, pipeline)) for name, (case, pipeline) in cases.items()}


@pytest.fixture(scope="module")
def world():
    return run(2, run_world_cases, new=True)


@pytest.mark.parametrize("name", SILENT)
def test_a_pipeline_replaces_the_all_reduce_of_zero_0(world, name):
    for outcomes in world:
        assert_matches(outcomes[name], *SILENT[name][1:])
        assert not outcomes[name].warnings
        assert torch.equal(outcomes[name].weights, world[0][name].weights)


@pytest.mark.parametrize("name", WARNED)
def test_a_pipeline_with_deepspeeds_all_reduce_still_enabled_warns_and_trains_correctly(world, name):
    for outcomes in world:
        assert_matches(outcomes[name], [[0, 1]], WARNED[name][1])
        assert any(re.search(f"no traffic is saved.*{TWO_WAYS}", text) for text in outcomes[name].warnings)


@pytest.mark.parametrize("name", UNDONE)
def test_diloco_raises_if_zero_would_overwrite_its_outer_steps(world, name):
    for outcomes in world:
        assert re.search(f"undoes every round.*{TWO_WAYS}", outcomes[name].error)


@pytest.mark.parametrize("name", REFUSED)
def test_attach_raises_for_an_all_reducing_engine_or_zero_2_with_several_buckets(world, name):
    for outcomes in world:
        assert re.search(f"DeepSpeed.*{TWO_WAYS}", outcomes[name].error)


# An engine within each node -------------------------------------------------------------------------------------------

NODES = [[0, 1], [2, 3]]
REPLICAS = {"dense": [[0, 1, 2, 3]], "int8": [[0, 1, 2, 3]], DILOCO: NODES}


def start_between_nodes(pipeline, stage, groups):
    from deepspeed_nodes import PartitionSync

    model, optimizer = build_model()
    engine = start_engine(model, optimizer, stage, groups)
    return engine, PartitionSync(pc.parse(pipeline), optimizer, groups.between_nodes)


def train_between_nodes(pipeline, stage, groups):
    return train(start_between_nodes(pipeline, stage, groups)[0])


def resume_between_nodes(groups, folder):
    """Checkpoint a DiLoCo run between two outer steps, resume it in a new engine, and return the final weights."""
    engine, sync = start_between_nodes(DILOCO, 2, groups)
    train(engine, range(3))
    folder /= f"node{dist.get_rank() // 2}"
    engine.save_checkpoint(folder, tag="last")
    torch.save(sync.states, folder / f"states{dist.get_rank()}.pt")
    engine, sync = start_between_nodes(DILOCO, 2, groups)
    engine.load_checkpoint(folder, tag="last")
    sync.states = torch.load(folder / f"states{dist.get_rank()}.pt")
    return train(engine, range(3, STEPS))


def train_zero_1_with_sync_grads(groups, is_postponed):
    engine = start_engine(*build_model(), 1, groups)
    engine.enable_backward_allreduce = not is_postponed

    def sync():
        pc.sync_grads("dense", engine.module, group=groups.between_nodes)
        if is_postponed:
            engine.allreduce_gradients()

    return train(engine, before_step=sync)


def run_node_cases(rank, n, folder):
    import_deepspeed()
    import deepspeed_nodes

    os.environ["LOCAL_RANK"] = str(rank % 2)
    groups = deepspeed_nodes.NodeGroups("cpu", 2)
    cases = {"resumed": partial(resume_between_nodes, groups, folder)}
    for pipeline in REPLICAS:
        cases |= {(pipeline, stage): partial(train_between_nodes, pipeline, stage, groups) for stage in (1, 2, 3)}
    for pipeline in ("dense", DILOCO):
        for stage in (0, 2):
            cases["attach", pipeline, stage] = partial(train_with_attach, pipeline, stage, groups=groups)
    cases |= {("sync_grads", flag): partial(train_zero_1_with_sync_grads, groups, flag) for flag in (False, True)}
    outcomes = {name: record_outcome(case) for name, case in cases.items()}
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        deepspeed_nodes.main()
    return outcomes | {"printed": printed.getvalue()}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    return run(4, run_node_cases, {"folder": tmp_path_factory.mktemp("checkpoint")}, new=True)


@pytest.mark.parametrize("stage", [1, 2, 3])
@pytest.mark.parametrize("pipeline", REPLICAS)
def test_intra_node_zero_with_an_inter_node_pipeline_matches_the_reference(nodes, pipeline, stage):
    for outcomes in nodes:
        assert_matches(outcomes[pipeline, stage], REPLICAS[pipeline], pipeline, 5e-3 if pipeline == "int8" else EXACT)
        assert not outcomes[pipeline, stage].warnings


def test_diloco_between_nodes_resumes_bitwise(nodes):
    for outcomes in nodes:
        assert torch.equal(outcomes["resumed"].weights, outcomes[DILOCO, 2].weights)


@pytest.mark.parametrize("pipeline", ["dense", DILOCO])
def test_attach_across_per_node_engines_raises_only_if_zero_bypasses_the_pipeline(nodes, pipeline):
    for outcomes in nodes:
        assert_matches(outcomes["attach", pipeline, 0], REPLICAS[pipeline], pipeline)
        assert not outcomes["attach", pipeline, 0].warnings
        assert re.search(f"its own.*{TWO_WAYS}", outcomes["attach", pipeline, 2].error)


def test_sync_grads_between_nodes_raises_only_if_zero_1_has_taken_the_gradients(nodes):
    for outcomes in nodes:
        assert re.search(f"its own buffers.*{TWO_WAYS}", outcomes["sync_grads", False].error)
        assert_matches(outcomes["sync_grads", True], REPLICAS["dense"], "dense")


def test_the_example_learns_and_compresses(nodes):
    rows = re.findall(r"loss from (\S+) to (\S+)\n +rank 0 sent (\d+) bytes", nodes[0]["printed"])
    assert all(float(last) < float(first) / 10 for first, last, _ in rows)
    partition = (16 * 64 + 64 + 64 + 1) / 2  # elements, each sent as one byte: in every step, or in every fourth
    assert [int(sent) for *_, sent in rows] == pytest.approx([partition, partition / 4], rel=0.1)
