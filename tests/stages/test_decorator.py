"""Test the `@pc.transform` decorator: results against reference loops, repr and pickling, and error messages."""

import copy
import pickle
import subprocess
import sys
import time

import cloudpickle
import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.testing import assert_close

import ptcollect as pc
from tests.support.ranks import on_ranks

MEAN = pc.average()
GRADS = torch.randn(4, 3, 5, generator=torch.Generator().manual_seed(0))  # step, rank, element


@pc.transform(elementwise=True, leafwise=True)
async def clamp(tree, reduce, *, limit=1.0):
    return await reduce({path: g.clamp(-limit, limit) for path, g in tree.items()})


@pc.transform(init=torch.zeros_like, merges="sum", consensus=True, leafwise=True)
async def lion(tree, reduce, state, *, b1=0.5, b2=0.75):
    signs = {path: g.lerp(state[path], b1).sign() for path, g in tree.items()}
    return await reduce(signs), {path: g.lerp(state[path], b2) for path, g in tree.items()}


@pc.transform(init=lambda p: {"sum": torch.zeros_like(p), "count": p.new_zeros(())}, merges={"count": "same"})
async def running_mean(tree, reduce, state):
    new = {path: {"sum": state[path]["sum"] + g, "count": state[path]["count"] + 1} for path, g in tree.items()}
    return await reduce({path: each["sum"] / each["count"] for path, each in new.items()}), new


@pc.transform
async def ramp(tree, reduce, context, step):
    return await reduce({path: g * (step + context.rank) for path, g in tree.items()})


@pc.transform(consensus=True, leafwise=True)
async def normalize(tree, reduce, context):
    return await reduce({path: g / await context.all_reduce(g.abs().sum()) for path, g in tree.items()})


@pc.reducer
async def summed(x, comm):
    return await comm.all_reduce(x) / comm.size


def compute_lion(grads):
    m, signs = 0, []
    for g in grads:
        signs.append((g + m).sign())
        m = 0.25 * g + 0.75 * m
    return torch.stack(signs)


STEPS = torch.arange(4.0).view(4, 1, 1)
EXPECTED = {
    pc.chain(clamp(0.5), MEAN): GRADS.clamp(-0.5, 0.5).mean(1),
    pc.chain(lion(), pc.bucketize(), MEAN): compute_lion(GRADS).mean(1),
    pc.chain(MEAN, lion()): compute_lion(GRADS.mean(1)),
    pc.chain(running_mean(), lion(), MEAN): compute_lion(GRADS.cumsum(0) / (STEPS + 1)).mean(1),
    pc.chain(ramp(), MEAN): (GRADS * (STEPS + torch.arange(3).view(3, 1))).mean(1),
    pc.chain(normalize(), MEAN): GRADS.mean(1) / GRADS.abs().sum((1, 2)).view(4, 1),
}


def make_trees(step, path="w"):
    return [{path: g} for g in GRADS[step]]


@pytest.mark.parametrize("pipeline", EXPECTED, ids=repr)
def test_decorated_transforms_match_the_reference_under_simulate_and_vmap(pipeline):
    states, batched = None, pc.vmap(pipeline.init)({"w": GRADS[0]})
    for step, expected in enumerate(EXPECTED[pipeline]):
        run = pc.simulate(pipeline, make_trees(step), states)
        result, batched = pc.vmap(pipeline.update)({"w": GRADS[step]}, batched)
        states = run.states
        assert_close([run.trees[2]["w"], result["w"][1]], [expected, expected])
    pc.testing.check_pipeline(pipeline)


class Twice(nn.Module):
    """A model with two parameters, each of which has the input as its gradient."""

    def __init__(self):
        super().__init__()
        self.a, self.b = nn.Parameter(torch.zeros(5)), nn.Parameter(torch.zeros(5))

    def forward(self, x):
        return self.a @ x + self.b @ x


@on_ranks(3)
def test_decorated_transforms_match_the_reference_under_the_ddp_hook_and_attach(rank, n):
    for pipeline, results in EXPECTED.items():
        ddp, plain = nn.parallel.DistributedDataParallel(Twice()), Twice()
        ddp.register_comm_hook(None, pc.as_ddp_hook(pipeline, ddp))
        handle = pc.attach(pipeline, plain)
        for model in (ddp, plain):
            optimizer = torch.optim.SGD(model.parameters())
            for x, expected in zip(GRADS[:, rank], results, strict=True):
                optimizer.zero_grad()
                model(x).backward()
                assert_close([p.grad for p in model.parameters()], [expected, expected])
                optimizer.step()
        handle.remove()


@on_ranks(2)
def test_all_reduce_inside_a_transform_is_correct_if_backward_order_differs_by_rank(rank, n):
    model = Twice()
    handle = pc.attach(pc.chain(normalize(), MEAN), model)
    for param in model.parameters():  # lets the first leaf start before the second is ready
        param.register_hook(lambda _: time.sleep(0.05))
    for _ in range(3):
        model.zero_grad()
        terms = [(model.a, GRADS[0, rank]), (model.b, GRADS[1, rank])]
        sum(param @ x for param, x in terms[:: 1 if rank else -1]).backward()
        assert_close([model.a.grad, model.b.grad], [g.mean(0) / g.abs().sum() for g in GRADS[:2, :n]])
    handle.remove()


@on_ranks(3)
def test_stateless_transform_can_be_called_without_init(rank, n):
    for pipeline in (pc.chain(clamp(0.5), MEAN), pc.chain(normalize(), MEAN)):
        assert_close(pipeline(GRADS[0, rank]), EXPECTED[pipeline][0])


@on_ranks(3)
def test_an_elementwise_transform_works_under_fsdp(rank, n):
    model = fully_shard(Twice(), mesh=init_device_mesh("cpu", (n,)))
    handle = pc.attach(pc.chain(clamp(0.5), MEAN), model)
    model(GRADS[0, rank]).backward()
    assert_close(model.a.grad.full_tensor(), GRADS[0].clamp(-0.5, 0.5).mean(0))
    handle.remove()


@on_ranks(3)
def test_transform_with_a_round_schedule_averages_weights_periodically(rank, n):
    @pc.transform(consensus=True, works_on="parameters", round_schedule=pc.Schedule)
    async def periodic(tree, reduce, *, every):
        return await reduce(tree)

    pipeline, model, expected = pc.chain(periodic(2), MEAN), Twice(), 0
    assert_close(pc.simulate(pipeline, make_trees(0)).trees, make_trees(0))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    handle = pc.attach(pipeline, model, optimizer)
    for step, grads in enumerate(GRADS):
        optimizer.zero_grad()
        model(grads[rank]).backward()
        optimizer.step()
        expected = (expected - grads).mean(0).expand(n, 5) if step % 2 else expected - grads
        assert_close(model.a.detach(), expected[rank])
    handle.remove()


def test_an_absent_leaf_keeps_its_state_and_a_new_leaf_gets_initial_state():
    pipeline = pc.partition({"w*": pc.chain(running_mean(), MEAN), "*": MEAN})
    pipeline.init({"w": GRADS[0, 0], "b": GRADS[0, 0]})  # shows that both rules match
    states = None
    for step, path in enumerate(["b", "w1", "w2", "w1"]):
        run = pc.simulate(pipeline, make_trees(step, path), states)
        states = run.states
    assert_close(run.trees[0]["w1"], GRADS[[1, 3]].mean((0, 1)))
    assert states[0]["running_mean"]["count"] == {"w1": 2, "w2": 1}


@pytest.mark.parametrize("size", [2, 5])
def test_resharding_preserves_the_mean_over_ranks_of_a_transform_state(size):
    pipeline = pc.chain(lion(), MEAN)
    states = pc.reshard(pipeline, pc.simulate(pipeline, make_trees(0)).states, size)
    assert_close(sum(state["lion"]["state"]["w"] for state in states) / size, GRADS[0].mean(0) / 4)


def test_a_second_reduce_call_does_not_overwrite_the_result_of_the_first():
    @pc.transform
    async def twice(tree, reduce):
        first = await reduce(tree)
        await reduce(first)
        return first

    assert_close(pc.simulate(pc.chain(twice(), pc.ring_reduce("sum")), list(GRADS[0])).trees[0], GRADS[0].sum(0))


def test_transform_sees_unscaled_gradients_and_cannot_hide_an_overflow():
    trees = [{"w": 8 * g, "overflow": torch.tensor(1.0) / rank} for rank, g in enumerate(GRADS[0])]
    result = pc.simulate(pc.chain(clamp(), MEAN), trees, loss_scale=8.0).trees[1]
    assert_close(result["w"], 8 * GRADS[0].clamp(-1, 1).mean(0))
    assert result["overflow"].isnan()


def test_decorated_transform_supports_repr_equality_and_hashing():
    assert repr(pc.chain(clamp(), lion(b2=0.5, b1=0.25))) == "chain(clamp(), lion(0.25, b2=0.5))"
    assert len({clamp(), clamp(limit=1.0), clamp(2.0), ramp(), normalize()}) == 4


@on_ranks(2)
def test_different_transforms_or_options_across_ranks_raise(rank, n):
    for stages in ((clamp(1.0), clamp(2.0)), (clamp(), normalize())):
        with pytest.raises(pc.TreeMismatchError, match="clamp"):
            pc.chain(stages[rank], MEAN)(torch.ones(2))


@pytest.mark.parametrize("protocol", [2, 5])
def test_decorated_stages_round_trip_through_pickle(protocol):
    pipeline = pc.chain(running_mean(), clamp(2.0), summed(), lion())
    assert pickle.loads(pickle.dumps(pipeline, protocol)) == copy.deepcopy(pipeline) == pipeline


SCRIPT = """
import torch, ptcollect as pc

@pc.transform(init=torch.Tensor.clone)
async def shift(tree, reduce, state, *, by=0):
    return await reduce({path: g + state[path] + by for path, g in tree.items()}), state

@pc.reducer(transpose=lambda axis: mean(axis=axis))
async def mean(x, comm):
    return await comm.all_reduce(x) / comm.size

pipeline = pc.chain(shift(10), mean())
"""
WORKER = """
import pickle, sys, torch, ptcollect as pc
data = sys.stdin.buffer.read()
pipeline = pickle.loads(data)
run = pc.simulate(pipeline, [torch.zeros(1), torch.ones(1)], [pipeline.init(torch.ones(1))] * 2)
print(pipeline, run.trees[0].item(), pipeline == pickle.loads(data))
"""


def test_cloudpickle_sends_the_stages_of_a_script_by_value():
    names = {"__name__": "__main__"}
    exec(SCRIPT, names)
    data = cloudpickle.dumps(names["pipeline"])
    assert pickle.loads(data) == names["pipeline"]
    printed = subprocess.check_output([sys.executable, "-c", WORKER], input=data)
    assert printed.decode().strip() == "chain(shift(10), mean()) 11.5 True"


def define(parameters, body, **declarations):
    names = {"__name__": __name__}
    exec(compile(f"async def mine({parameters}): {body}", "mine.py", "exec"), names)
    return pc.transform(**declarations)(names["mine"])


@pytest.mark.parametrize(
    "parameters",
    ["tree", "reduce, tree", "tree, state, reduce", "tree, reduce, limit=1", "tree, reduce, *, step", "t, r, **more"],
)
def test_a_wrong_signature_is_rejected(parameters):
    with pytest.raises(pc.PipelineError, match=r"mine \(mine.py:1\): expected \(tree, reduce\)"):
        define(parameters, "pass")


ZEROS = {"init": torch.zeros_like}


@pytest.mark.parametrize(
    ("inputs", "body", "declarations", "message"),
    [
        ("", "return reduce(tree)", {}, "without awaiting"),
        ("", "return reduce(tree).items()", {}, "without awaiting"),
        ("", "reduce(tree); return tree", {}, "without awaiting"),
        ("", "await reduce(tree)", {}, "must return a dict from path to tensor, got NoneType"),
        ("", "return await reduce(tree['w'])", {}, "must call reduce with a dict"),
        ("", "tree['w'] = tree['w'][:2]; return tree", {}, r"leaf 'w' went in as \(5,\)"),
        ("", "pass", ZEROS, "takes no state"),
        ("context", "context.step", {}, "add the parameter step"),
        ("state", "pass", {}, "needs a function as init"),
        ("state", "pass", {"init": lambda _: None}, "from init, got NoneType"),
        ("state", "pass", {"init": lambda p: {"inner": p}}, "reserved key 'inner'"),
        ("state", "pass", {"init": lambda p: {"m": p}, "merges": "sum"}, r"keys among \['m'\]"),
        ("state", "return tree", ZEROS, r"must return \(result, new_state\)"),
        ("state", "return tree, {'m': tree}", ZEROS, "leaf 'm', but init gave nothing"),
        ("state", "return tree, {'w': tree['w'].sum()}", ZEROS, r"init gave \(5,\)"),
        ("state", "return tree, {'w': tree['w'].double()}", ZEROS, "float64 as the state"),
    ],
)
def test_invalid_transform_raises_with_its_source_location(inputs, body, declarations, message):
    with pytest.raises(pc.PipelineError, match=rf"\(mine.py:1\).*{message}"):
        pc.simulate(pc.chain(define(f"tree, reduce, {inputs}", body, **declarations)(), MEAN), make_trees(0))


@pytest.mark.parametrize(
    ("build", "kind", "message"),
    [
        (lambda: pc.transform(compute_lion), pc.PipelineError, "needs an async def; compute_lion"),
        (lambda: pc.transform(works_on="weights"), ValueError, '"parameters"'),
        (lambda: pc.transform(merges="mean"), ValueError, '"sum"'),
        (lambda: pc.chain(clamp, MEAN), pc.PipelineError, r"call it: clamp\(\)"),
        (lambda: clamp({"w": GRADS}), pc.PipelineError, "then call it on the tensors"),
        (lambda: clamp(limt=2), TypeError, r"clamp\(limit=1.0\).*limt"),
    ],
)
def test_misuse_of_the_decorator_or_its_factory_raises(build, kind, message):
    with pytest.raises(kind, match=message):
        build()


@pc.transform(elementwise=True, leafwise=True)
async def variance(tree, reduce):
    mean = await reduce(tree)
    return await reduce({path: (g - mean[path]).square() for path, g in tree.items()})


def test_calling_reduce_twice_works_but_raises_with_error_feedback():
    assert_close(pc.simulate(pc.chain(variance(), MEAN), list(GRADS[0])).trees[0], GRADS[0].var(0, correction=0))
    with pytest.raises(pc.PipelineError, match=r"to reduce twice.*error_feedback.*context\.all_reduce"):
        pc.simulate(pc.chain(variance(), pc.parse("int8")), list(GRADS[0]))


@on_ranks(2)
def test_stateful_transform_or_second_reduce_call_raises_under_fsdp(rank, n):
    model = fully_shard(nn.Linear(4, 4), mesh=init_device_mesh("cpu", (n,)))
    stateful = pc.transform(init=torch.zeros_like, elementwise=True)(lion.function)
    with pytest.raises(pc.PipelineError, match="state that the transform computes from it would be wrong"):
        pc.attach(pc.chain(stateful(), MEAN), model)
    pc.attach(pc.chain(variance(), MEAN), model)
    with pytest.raises(pc.PtcollectError, match="calls reduce twice between FSDP2's shards"):
        model(torch.ones(2, 4)).sum().backward()


def test_round_schedule_without_works_on_raises():
    with pytest.raises(ValueError, match='works_on="parameters"'):
        pc.transform(consensus=True, round_schedule=pc.Schedule(8))
