"""A `partition` of stages with state follows the reducer, as ``optax.partition`` follows a mean."""

import pickle

import pytest
import torch
from torch import nn
from torch.testing import assert_close

import ptcollect as pc
from tests.support.custom_stages import lion
from tests.support.ranks import on_ranks

HALF = pc.momentum(0.5)
# The rule for "w", and the factor on the result of momentum(0.5) that it gives.
RULES = {
    "transform": (HALF, 1),
    "transforms": (pc.chain(HALF, pc.momentum(0.0)), 1),
    "map first": (pc.chain(pc.scale(2.0), HALF), 2),
    "map last": (pc.chain(HALF, pc.scale(3.0)), 3),
    "nested": (pc.chain(pc.scale(2.0), pc.partition({"*": HALF})), 2),
}


def build(rule):
    return pc.chain(pc.bucketize(), pc.average(), pc.clip_by_value(0.5), pc.partition({"w": rule, "*": pc.chain()}))


def draw(step, size):
    """Return the gradients of all ranks, with the rank as the first dim."""
    w, b = torch.randn(2, size, 5, generator=torch.Generator().manual_seed(step), dtype=torch.float64)
    return {"w": w, "b": b}


def unbind(grads):
    return [{"w": w, "b": b} for w, b in zip(grads["w"], grads["b"], strict=True)]


def expect(sizes, factor=1):
    """Return the result of the last step, after steps with the world sizes `sizes`."""
    momentum = 0
    for step, size in enumerate(sizes):
        mean = {path: leaf.mean(0).clamp(-0.5, 0.5) for path, leaf in draw(step, size).items()}
        momentum = (momentum + mean["w"]) / 2
    return {"w": factor * momentum, "b": mean["b"]}


@pytest.mark.parametrize("name", RULES)
def test_each_spelling_runs_on_the_mean_and_resumes_at_another_world_size(name):
    rule, factor = RULES[name]
    pipeline = build(rule)
    assert pc.parse(repr(pipeline)) == pickle.loads(pickle.dumps(pipeline)) == pipeline
    first = pc.simulate(pipeline, unbind(draw(0, 3)))
    assert first.bytes == pc.simulate(pc.chain(pc.bucketize(), pc.average()), unbind(draw(0, 3))).bytes
    for tree in pc.simulate(pipeline, unbind(draw(1, 2)), pc.reshard(pipeline, first.states, 2)).trees:
        assert_close(tree, expect([3, 2], factor))


def test_it_passes_check_pipeline():
    pc.testing.check_pipeline(pc.chain(pc.parse("int8"), pc.partition({"*.bias": lion(), "*": HALF})))


def test_it_has_a_derivative_under_vmap():
    pipeline = build(RULES["map first"][0])

    def step(grads):
        return pipeline.update(grads, pipeline.init(grads))[0]["w"]

    grads = draw(0, 3)
    assert_close(pc.vmap(step)(grads)[1], expect([3], 2)["w"])
    derivative = torch.func.grad(lambda grads: pc.vmap(step)(grads)[0].sum())(grads)["w"]
    assert_close(derivative, (grads["w"].mean(0).abs() < 0.5).double().expand(3, 5) / 3)


@on_ranks(2, has_ddp=(False, True))
def test_it_trains_under_attach_and_resumes(rank, n, has_ddp):
    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.w, self.b = (nn.Parameter(torch.zeros(5, dtype=torch.float64)) for _ in range(2))

        def forward(self, grads):
            return sum((getattr(self, path) * leaf).sum() for path, leaf in grads.items())

    saved = None
    for step in range(2):
        module = Model()
        model = nn.parallel.DistributedDataParallel(module) if has_ddp else module
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        handle = pc.attach(build(HALF), model, optimizer)
        if saved:
            handle.load_state_dict(saved)
        model(unbind(draw(step, n))[rank]).backward()
        optimizer.step()
        saved = handle.state_dict()
        handle.remove()
    assert_close({path: param.grad for path, param in module.named_parameters()}, expect([n, n]))


def test_a_rule_without_consensus_makes_the_chain_lose_it():
    class personal(lion):
        consensus = False

    assert build(HALF).consensus
    assert not build(pc.chain(pc.scale(2.0), personal())).consensus


def test_in_any_other_place_the_advice_has_one_mean():
    rules = pc.partition({"*": HALF})
    for stages in ((rules, pc.average()), (pc.bucketize(), rules, pc.average()), (pc.recipes.diloco(2), rules)):
        with pytest.raises(pc.PipelineError, match=r"must follow a reducer of gradients.*move the reducer into each"):
            pc.chain(*stages)
    for run in (rules, lambda tree: pc.simulate(rules, [tree])):
        with pytest.raises(pc.PipelineError, match=r"chain\(average\(\), partition"):
            run({"w": torch.ones(2)})
    with pytest.raises(pc.PipelineError, match="in place of one outside the partition"):
        pc.partition({"w": pc.compress("bf16"), "*": HALF})
    with pytest.raises(pc.PipelineError, match=r"a transform needs a reducer after it"):
        pc.partition({"w": HALF, "*": pc.average()})
