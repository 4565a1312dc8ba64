"""Test the error for a custom stage that modifies its state in place."""

import pytest
import torch
from torch.testing import assert_close

import ptcollect as pc

GRADS = [{"w": torch.tensor([2.0])}, {"w": torch.tensor([6.0])}]


@pc.transform(init=torch.zeros_like, consensus=True)
async def accumulate(tree, reduce, state, *, in_place=True):
    for path, grad in tree.items():
        state[path] = state[path].add_(grad) if in_place else state[path] + grad
    return await reduce(state), state


class WritesTensor(pc.Transform):
    stateful = consensus = True

    def init(self, inner, params):
        return {"total": {"w": torch.zeros_like(params["w"])}, "inner": inner.begin(params)}

    def add_gradient(self, total, grad):
        total["w"].add_(grad)

    async def update(self, inner, tree, state, context):
        self.add_gradient(state["total"], tree["w"])
        mean, state["inner"] = await inner.apply(state["total"], state["inner"], context)
        return mean, state


class WritesDict(WritesTensor):
    def add_gradient(self, total, grad):
        total["w"] = total["w"] + grad


@pytest.mark.parametrize("stage", [accumulate(), WritesTensor(), WritesDict()], ids=repr)
@pytest.mark.parametrize("follows_reducer", [False, True])
def test_modifying_the_state_in_place_raises(stage, follows_reducer):
    pipeline = pc.chain(pc.average(), stage) if follows_reducer else pc.chain(stage, pc.average())
    with pytest.raises(pc.PipelineError, match=rf"{stage.name}.*test_state_in_place.py.* modifies its state in place"):
        pc.simulate(pipeline, GRADS)


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode])
def test_returning_new_tensors_does_not_raise(mode):
    pipeline = pc.chain(accumulate(in_place=False), pc.parse("int8"))
    with mode():
        run = pc.simulate(pipeline, GRADS, pc.simulate(pipeline, GRADS).states)
    assert_close(run.trees[0]["w"], torch.tensor([8.0]))
