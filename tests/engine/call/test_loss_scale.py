"""Test that gradients passed with `loss_scale=` give the same results whether or not they are unscaled first."""

import math
import typing
from dataclasses import dataclass
from unittest import mock

import pytest
import torch

import ptcollect as pc
from tests.support import oracle
from tests.support.tables import make

SCALES = (1024.0, 4096.0, 4096.0, 8.0, 1.0, 0.25)
OVERFLOW_STEP = 2
CLUSTERS = {
    "alone": (1, {}),
    "two on nccl": (2, {"backend": "nccl"}),
    "three": (3, {}),
    "two nodes": (4, {"nodes": 2, "backend": "nccl"}),
}
WITHOUT_FP16 = (
    *("dense", "bf16", "int8", "sign", "topk", "low_rank"),
    'chain(error_feedback(), compress("int8"), auto_reduce())',
    'chain(error_feedback(), compress("bf16"), ring_reduce(op="sum"))',
    'chain(skip_nonfinite(), error_feedback(0.9, mix=0.5, store="bf16"), compress("int4"), all_gather_avg())',
    'chain(error_feedback(keep=0.5), compress("int8"), all_to_all_avg())',
    "chain(clip_by_value(0.5), momentum(), average())",
)
WITH_FP16 = (
    "fp16",
    'chain(compress("fp16"), all_reduce())',
    'chain(error_feedback(), bucketize(), compress(topk(0.1, values="fp16")), average())',
)


def make_gradients(n, step, dtype=torch.float32):
    generator = torch.Generator().manual_seed(step)
    shapes = {"weight": (70, 65), "bias": (70,)}
    trees = [{k: torch.randn(shape, generator=generator).to(dtype) for k, shape in shapes.items()} for _ in range(n)]
    if step == OVERFLOW_STEP:
        trees[-1]["bias"][3] = math.inf
    return trees


def multiply_trees(trees, factor):
    return [{path: leaf * factor for path, leaf in tree.items()} for tree in trees]


def assert_same_run(run, trees, states):
    torch.testing.assert_close(run.trees, trees, rtol=0, atol=0, equal_nan=True)
    for rank, state in enumerate(states):
        oracle.same_state(run.states[rank], state, f"rank {rank}")


def compare_with_unscaled_loss(pipeline, n, dtype=torch.float32, **cluster):
    states = expected_states = None
    for step, scale in enumerate(SCALES):
        trees = make_gradients(n, step, dtype)
        scaled = multiply_trees(trees, scale)
        run = pc.simulate(pipeline, scaled, states, loss_scale=scale, **cluster)
        expected = pc.simulate(pipeline, trees, expected_states, **cluster)
        states, expected_states = run.states, expected.states
        assert_same_run(run, multiply_trees(expected.trees, scale), expected_states)
        assert oracle.same_bits(scaled, multiply_trees(trees, scale))


@pytest.mark.filterwarnings("ignore:skip_nonfinite")  # in the run without a loss scale
@pytest.mark.parametrize("cluster", CLUSTERS)
@pytest.mark.parametrize("text", WITHOUT_FP16)
def test_results_and_state_match_a_run_without_loss_scaling(text, cluster):
    n, options = CLUSTERS[cluster]
    compare_with_unscaled_loss(pc.parse(text), n, **options)


def test_residuals_of_both_levels_of_a_mesh_are_unscaled():
    pipeline = pc.chain(pc.error_feedback(), pc.compress("int8"), pc.shard("local"), pc.average(axis="node"))
    compare_with_unscaled_loss(pipeline, 4, axes={"node": 2, "local": 2})


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64])
def test_residuals_of_other_dtypes_are_unscaled(dtype):
    compare_with_unscaled_loss(pc.parse("int8"), 2, dtype)


@pytest.mark.parametrize("cluster", CLUSTERS)
@pytest.mark.parametrize("text", WITH_FP16)
def test_fp16_results_are_the_same_whether_or_not_gradients_are_unscaled_first(text, cluster):
    (n, options), pipeline, states = CLUSTERS[cluster], pc.parse(text), None
    divided = pc.chain(pc.stateless(lambda tree: tree), pipeline)
    for step, scale in enumerate(SCALES):
        trees = multiply_trees(make_gradients(n, step), scale * 2.0**-20)  # some are subnormal in float16
        expected = pc.simulate(divided, trees, states, loss_scale=scale, **options)
        run = pc.simulate(pipeline, trees, states, loss_scale=scale, **options)
        assert_same_run(run, expected.trees, expected.states)
        states = run.states


def test_a_scale_below_one_cannot_put_infinity_into_the_state():
    pipeline = pc.chain(pc.error_feedback(), pc.compress(pc.codecs.topk(0.5)), pc.all_gather_avg())
    run = pc.simulate(pipeline, [torch.tensor([2e38, 1e38]), torch.ones(2)], loss_scale=0.125)
    assert run.trees[0].isnan().all()
    assert not run.states[0]["error_feedback"]["residual"]["<tensor>"].any()


@pytest.mark.parametrize("donate", [False, True])
@pytest.mark.parametrize("name", ["mixed", "strided", "expanded", "complex", "narrow", "empties"])
def test_unscaling_preserves_values_dtypes_and_strides(name, donate):
    tree, expected = make(name, 0), make(name, 0)
    result = pc.scale(1.0)(tree, loss_scale=4.0, donate=donate)
    assert donate or oracle.same_bits(tree, expected)
    for got, leaf in zip(oracle.leaves(result), oracle.leaves(expected), strict=True):
        if leaf is not None:
            assert (got.dtype, oracle.strides(got)) == (leaf.dtype, oracle.strides(leaf))
            assert torch.equal(oracle.numbers(got), oracle.numbers(leaf))


# Custom code


@dataclass(frozen=True, repr=False)
class keep_result(pc.Transform):
    stateful = True

    def init(self, inner, params):
        return {"last": dict(params), "inner": inner.begin(params)}

    async def update(self, inner, tree, state, context):
        out, after = await inner.apply(tree, state["inner"], context)
        return out, {"last": out, "inner": after}


@dataclass(frozen=True, repr=False)
class whole_numbers(pc.Codec):
    def wire_bytes(self, numel):
        return 4 * numel

    def encode(self, x, key):
        return x.round().view(torch.uint8)

    def decode(self, packet, numel, dtype):
        return packet.view(dtype)


@pc.reducer
async def rounded_avg(x, comm):
    return await comm.all_reduce(x.round()) / comm.size


@pytest.mark.parametrize(
    "pipeline",
    [
        rounded_avg(),
        pc.chain(pc.compress(whole_numbers()), pc.all_gather_avg()),
        pc.chain(pc.compress(pc.codecs.topk(1.0, values=whole_numbers())), pc.all_gather_avg()),
        pc.chain(pc.compress(pc.codecs.topk(1.0, chunk=8, values=whole_numbers())), pc.all_gather_avg()),
    ],
    ids=repr,
)
def test_custom_reducers_and_codecs_see_unscaled_gradients(pipeline):
    run = pc.simulate(pipeline, [torch.tensor([1.25 * 8]), torch.tensor([4.25 * 8])], loss_scale=8.0)
    assert run.trees[0].item() == (1 + 4) / 2 * 8


def test_gradients_saved_in_a_custom_stage_state_exclude_the_loss_scale():
    run = pc.simulate(pc.chain(keep_result(), pc.average()), [torch.tensor([8.0]), torch.tensor([24.0])], loss_scale=8)
    assert (run.trees[0].item(), run.states[0]["keep_result"]["last"]["<tensor>"].item()) == (16, 2)


# Reading the scale


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
@pytest.mark.parametrize(
    ("text", "reads"),
    [
        ("dense", 0),
        ("bf16", 0),
        ('chain(skip_nonfinite(), compress("int8"), average())', 0),
        ("fp16", 1),
        ('chain(compress(topk(0.5, chunk=8, values="fp16")), average())', 1),
        ("int8", 1),
        ("chain(average(), clip_by_global_norm(1.0))", 1),
    ],
)
def test_a_loss_scale_callable_is_called_only_if_the_pipeline_needs_its_value(text, reads, dtype):
    pipeline, trees, get_scale = pc.parse(text), make_gradients(2, 0, dtype), mock.Mock(return_value=48.0)
    run, expected = (pc.simulate(pipeline, trees, loss_scale=scale) for scale in (get_scale, 48.0))
    assert get_scale.call_count == reads * len(trees)
    assert_same_run(run, expected.trees, expected.states)


@pytest.mark.parametrize("enabled", [True, False])
def test_a_grad_scaler_passed_as_loss_scale_supplies_its_current_scale(enabled):
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0, growth_interval=1, enabled=enabled)
    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    for scale in (8.0, 16.0) if enabled else (1.0,):
        optimizer.zero_grad()
        scaler.scale(model(torch.tensor([3.0])).sum()).backward()
        pc.sync_grads(pc.clip_by_value(2.0), model, loss_scale=scaler)
        assert model.weight.grad.item() == 2 * scale
        scaler.step(optimizer)
        scaler.update()


def test_a_grad_scaler_in_a_fullgraph_compile_raises():
    clip, scaler = pc.clip_by_value(2.0), torch.amp.GradScaler("cpu", init_scale=8.0)
    call = torch.compile(lambda x: clip(x, loss_scale=scaler), backend="eager", fullgraph=True)
    with pytest.raises(pc.PipelineError, match="a compiled graph cannot read a GradScaler"):
        call(torch.tensor([24.0]))


@pytest.mark.parametrize("function", [pc.simulate, pc.sync_fsdp, pc.as_ddp_hook])
def test_the_loss_scale_type_hint_can_be_evaluated_at_run_time(function):
    """LightningCLI and other argument parsers evaluate the type hint of `loss_scale` at run time."""
    assert torch.amp.GradScaler in typing.get_args(typing.get_type_hints(function)["loss_scale"])


def test_attach_never_calls_a_loss_scale_callable_that_is_not_needed():
    model, read_scale = torch.nn.Linear(1, 1, bias=False), mock.Mock(return_value=4.0)
    handle = pc.attach("dense", model, loss_scale=read_scale)
    (4 * model(torch.tensor([3.0]))).backward()
    handle.remove()
    assert (model.weight.grad.item(), read_scale.call_count) == (12, 0)


def test_unscaling_preserves_the_strides_of_an_integer_leaf(as_adapter):
    trees = [{"w": torch.ones(4), "count": (torch.arange(8) * rank)[::2]} for rank in (1, 3)]
    result = pc.simulate(pc.chain(pc.momentum(), pc.average()), trees, loss_scale=1024.0).trees[0]["count"]
    assert (result.tolist(), result.stride()) == ([0, 4, 8, 12], (2,))
