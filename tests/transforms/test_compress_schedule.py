"""Test `compress(schedule)`: each step matches its fixed codec, and unsupported uses suggest `piecewise`."""

import pickle
from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.testing import assert_close

import ptcollect as pc
from ptcollect.adapters.parameters.slices import can_slice
from ptcollect.transforms.compress import _describe_codec
from tests.support.ranks import on_ranks

CODECS = ["fp16", "int8", pc.codecs.topk(0.25), pc.codecs.randk(0.5), pc.codecs.int4(block=32)]
FEEDBACK, BUCKETS, MEAN = pc.error_feedback(), pc.bucketize(), pc.average()


def schedule(step):
    return CODECS[step]


SCHEDULED = pc.compress(schedule)


def draw(step, ranks=4):
    rows = torch.randn(ranks, 337, generator=torch.Generator().manual_seed(step))
    return [{"a": 100 * row[:37], "b": row[37:].view(20, 15)} for row in rows]


def stack(trees):
    return {path: torch.stack([tree[path] for tree in trees]) for path in trees[0]}


@pytest.mark.parametrize(
    ("front", "reducer", "options"),
    [
        ((), pc.ring_reduce(), {}),
        ((FEEDBACK, BUCKETS), MEAN, {"loss_scale": 64.0}),
        ((FEEDBACK, BUCKETS), MEAN, {"nodes": 2, "backend": "nccl"}),
        ((FEEDBACK, BUCKETS, pc.shard()), pc.all_to_all_avg(), {"nodes": 2}),
        ((FEEDBACK, pc.low_rank(2)), MEAN, {}),
        ((FEEDBACK,), pc.gossip_avg("ring"), {}),
    ],
    ids=repr,
)
def test_each_scheduled_step_matches_the_corresponding_fixed_codec(front, reducer, options):
    pipeline, states = pc.chain(*front, SCHEDULED, reducer), None
    for step, codec in enumerate(CODECS):
        fixed = pc.chain(*front, pc.compress(codec), reducer)
        expected = pc.simulate(fixed, draw(step), states if fixed.stateful else None, **options)
        run = pc.simulate(pipeline, draw(step), states, **options)
        states = run.states
        assert_close(run.trees, expected.trees, rtol=0, atol=0)
        assert run.bytes == expected.bytes


def test_the_residual_is_conserved_across_codec_changes():
    pipeline, states, missing = pc.chain(FEEDBACK, BUCKETS, SCHEDULED, MEAN), None, 0
    for step in range(len(CODECS)):
        run = pc.simulate(pipeline, draw(step), states)
        states, missing = run.states, missing + stack(draw(step))["b"].sum(0) - 4 * run.trees[0]["b"]
    assert_close(sum(state["error_feedback"]["residual"]["b"] for state in states), missing, rtol=0, atol=1e-4)
    pc.testing.check_pipeline(pipeline)


@pytest.mark.parametrize("step", range(len(CODECS)))
def test_vmap_and_plan_follow_the_schedule(step):
    pipeline = pc.chain(BUCKETS, SCHEDULED, pc.ring_reduce())
    run = pc.simulate(pipeline, draw(step), [{"step": step}] * 4)
    assert_close(pc.vmap(pipeline.update)(stack(draw(step)), {"step": step})[0], stack(run.trees))
    assert pc.plan(pipeline, draw(0)[0], world=4, link=pc.Link("1gbit"), step=step).bytes == run.bytes


def test_schedule_inside_diloco_counts_outer_steps_and_disables_state_sharding():
    pipeline = pc.chain(pc.diloco(2), SCHEDULED, MEAN)
    states = [pipeline.init(draw(0)[0]) | {"step": 3}] * 4
    fixed = pc.chain(pc.diloco(2), pc.compress(CODECS[1]), MEAN)
    assert_close(pc.simulate(pipeline, draw(1), states).trees, pc.simulate(fixed, draw(1), states).trees)
    assert can_slice(fixed)
    assert not can_slice(pipeline)


@on_ranks(2)
def test_ddp_and_hsdp_follow_the_schedule(rank, n):
    pipeline = pc.chain(FEEDBACK, BUCKETS, SCHEDULED, MEAN)
    pieces = pc.piecewise({i: pc.chain(FEEDBACK, BUCKETS, pc.compress(each), MEAN) for i, each in enumerate(CODECS)})
    mesh = init_device_mesh("cpu", (n, 1), mesh_dim_names=("replicate", "shard"))
    for model in (nn.parallel.DistributedDataParallel(nn.Linear(37, 1)), fully_shard(nn.Linear(37, 1), mesh=mesh)):
        optimizer, states = torch.optim.SGD(model.parameters()), None
        handle = pc.attach(pipeline, model, optimizer)
        for step in range(len(CODECS)):
            trees = [{"weight": tree["a"][None], "bias": torch.ones(1)} for tree in draw(step, n)]
            run = pc.simulate(pieces, trees, states)
            optimizer.zero_grad()
            model(trees[rank]["weight"]).sum().backward()
            states, grad = run.states, next(model.parameters()).grad
            assert_close(grad.to_local() if hasattr(grad, "to_local") else grad, run.trees[rank]["weight"])
            optimizer.step()
        handle.remove()


@on_ranks(2)
def test_codec_schedule_under_fsdp_raises_and_suggests_piecewise(rank, n):
    model = fully_shard(nn.Linear(1, 2), mesh=init_device_mesh("cpu", (n,)))
    with pytest.raises(pc.PipelineError, match="piecewise") as caught:
        pc.attach(pc.chain(SCHEDULED, MEAN), model)
    handle = pc.attach(str(caught.value).partition("as in ")[2], model)
    model(torch.full((1, 1), 1.0 + rank)).sum().backward()
    assert model.weight.grad.to_local().item() == 1.5
    handle.remove()


def test_scheduled_compress_supports_repr_equality_and_pickle():
    assert repr(SCHEDULED) == "compress(schedule)"
    assert pickle.loads(pickle.dumps(SCHEDULED)) == SCHEDULED != pc.compress(draw)


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda: pc.chain(SCHEDULED, pc.all_reduce()), "piecewise"),
        (lambda: pc.chain(pc.compress(lambda step: None), MEAN), "at step 0.*got None.*piecewise"),
        (lambda: pc.chain(pc.compress(lambda step: "dense"), MEAN), "unknown codec.*piecewise"),
        (lambda: pc.chain(SCHEDULED, pc.compress("bf16"), MEAN), "overrides it"),
        (lambda: pc.compress(pc.codecs.int8), r"call it: int8\(\)"),
        (lambda: pc.compress(type("mine", (pc.Codec,), {"__module__": __name__})), r"call it: mine\(\)"),
    ],
)
def test_invalid_codec_schedules_raise(build, message):
    with pytest.raises(pc.PipelineError, match=message):
        pc.simulate(build(), draw(0))


@on_ranks(2)
def test_ranks_whose_schedules_choose_different_codecs_raise(rank, n):
    by_rank = pc.compress(lambda step: "int8" if step < 2 + rank else "sqrt8")
    first_mismatches = {
        pc.chain(BUCKETS, by_rank, MEAN): 2,
        pc.piecewise({0: MEAN, 2: pc.chain(by_rank, MEAN)}): 2,
        pc.chain(pc.local_sgd(2), by_rank, MEAN): 5,
        pc.chain(pc.diloco(3), by_rank, MEAN): 8,
    }
    for pipeline, steps in first_mismatches.items():
        state = pipeline.init(draw(0)[0])
        for step in range(steps):
            _, state = pipeline.update(draw(step)[rank], state)
        with pytest.raises(pc.TreeMismatchError, match=r"from a schedule: .* has sqrt8\(\), .* has int8\(\);"):
            pipeline.update(draw(steps)[rank], state)


def test_the_consistency_check_does_not_call_a_schedule_outside_its_piece_or_rounds():
    steps = set()
    recording = pc.compress(lambda step: steps.add(step) or "int8")
    pipeline, states = pc.piecewise({0: MEAN, 4: pc.chain(pc.local_sgd(2), recording, MEAN), 8: MEAN}), None
    for step in range(10):
        states = pc.simulate(pipeline, draw(step), states).states
    assert steps == {2, 3}


def test_a_schedule_may_be_undefined_at_steps_that_a_custom_transform_does_not_pass_on():
    class Restart(pc.Transform):
        async def update(self, inner, tree, state, context):
            mean, inner_state = await inner.apply(tree, state["inner"], context.replace(step=0))
            return mean, {"inner": inner_state}

    run = pc.simulate(pc.chain(Restart(), SCHEDULED, MEAN), draw(0), [{"step": 100}] * 4)
    assert_close(run.trees[0]["b"], stack(draw(0))["b"].mean(0), rtol=0, atol=2e-3)


@on_ranks(2)
def test_a_schedule_may_give_each_rank_its_own_seed_unless_decoding_reads_it(rank, n):
    own = pc.chain(pc.compress(lambda step: pc.codecs.int8(stochastic=True, seed=1 + rank)), MEAN)
    mean, _ = own.update(torch.linspace(0, 1, 9) * (1 + rank), {"step": 0})
    assert_close(mean, torch.linspace(0, 1.5, 9), rtol=0, atol=0.04)
    codec = pc.codecs.rotated("int8", seed=1 + rank)
    pipeline, grad = pc.chain(pc.compress(lambda step: codec), MEAN), torch.linspace(0, 1, 9)
    with pytest.raises(pc.TreeMismatchError, match=r"seed=1.*seed=2"):
        pipeline.update(grad, pipeline.init(grad))


@dataclass(frozen=True)
class Shifted(pc.Codec):
    seed: int

    def encode(self, x, key):
        return (x + self.seed).view(torch.uint8)

    def decode(self, data, numel, dtype):
        return data.view(dtype) - self.seed

    def wire_bytes(self, numel):
        return 4 * numel


@on_ranks(2)
def test_the_seed_of_a_custom_codec_must_be_equal_on_all_ranks(rank, n):
    pipeline, grad = pc.chain(pc.compress(lambda step: Shifted(rank)), MEAN), torch.ones(4)
    with pytest.raises(pc.TreeMismatchError, match=r"has Shifted\(seed=0\), .* has Shifted\(seed=1\);"):
        pipeline.update(grad, pipeline.init(grad))


@dataclass(frozen=True, repr=False)
class WithTables(Shifted):
    tables: object


@pytest.mark.parametrize("wrap", [lambda x: x, lambda x: {"tables": [x]}], ids=["direct", "nested"])
def test_a_scheduled_codec_does_not_convert_its_tensors_to_text(wrap):
    codec = WithTables(0, wrap(torch.eye(256)))
    calls = set()

    class RecordCalls(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            if args and getattr(args[0], "shape", None) == (256, 256):
                calls.add(function.__name__)
            return function(*args, **(kwargs or {}))

    with RecordCalls():
        pc.simulate(pc.chain(pc.compress(lambda step: codec), MEAN), draw(0))
    assert calls
    assert calls.isdisjoint({"tolist", "__repr__"})
    assert len(_describe_codec(codec)) < 100


def test_a_scheduled_codec_is_compared_without_reading_tensors_on_a_device():
    codec = pc.codecs.rotated(WithTables(0, [torch.empty(2, 3, device="meta")]))  # a read would raise
    assert "WithTables(seed=0, tables=(<(2, 3) torch.float32>))" in _describe_codec(codec)


@on_ranks(2)
def test_ranks_whose_scheduled_codecs_hold_different_tensors_raise(rank, n):
    grad = torch.full((4,), 1.0 + rank)
    for table in (torch.eye(3).roll(rank, 0), torch.zeros(2 + rank)):
        pipeline = pc.chain(pc.compress(lambda step, table=table: WithTables(0, table)), MEAN)
        with pytest.raises(pc.TreeMismatchError, match=r"has WithTables\(seed=0, tables=<"):
            pipeline.update(grad, pipeline.init(grad))
    pipeline = pc.chain(pc.compress(lambda step: WithTables(0, torch.eye(3).T if rank else torch.eye(3))), MEAN)
    assert_close(pipeline.update(grad, pipeline.init(grad))[0], torch.full((4,), 1.5))


@on_ranks(2, is_scheduled=(False, True))
def test_a_codec_that_holds_a_tensor_is_differentiable_under_torch_func(rank, n, is_scheduled):
    codec = WithTables(0, torch.eye(3))
    pipeline = pc.chain(pc.compress((lambda step: codec) if is_scheduled else codec), MEAN)
    state = pipeline.init(torch.zeros(2))
    assert torch.func.grad(lambda x: pipeline.update(x, state)[0].sum())(torch.ones(2)).tolist() == [1, 1]
