"""Test the value semantics of stages (repr, equality, pickling), their composition with `chain`, and their state."""

from __future__ import annotations

import copy
import dataclasses
import io
import pickle
from dataclasses import dataclass, replace
from typing import Any

import pytest
import torch

import ptcollect as pc
from tests.stages.sample_stages import GRADS, RING, SOURCES, momentum, quarters
from tests.support import oracle
from tests.support.tables import PIPELINES, STATEFUL, make

VALUES = [
    *(row.pipeline for row in PIPELINES),
    pc.bucketize(),
    pc.bucketize("1MiB", order="forward"),
    pc.bucketize(order="forward"),
    pc.compress("fp16"),
    pc.chain(pc.bucketize(), pc.compress("bf16")),
    pc.ring_reduce(axis="node"),
    pc.ring_reduce(op="sum", axis="node"),
    pc.broadcast(root=3, axis="local"),
    pc.codecs.bf16(),
    momentum(),
    momentum(0.5),
    pc.chain(momentum(), pc.compress(quarters()), RING),
    pc.chain(pc.compress(quarters(0.5)), pc.all_gather_avg()),
]
every_value = pytest.mark.parametrize("value", VALUES, ids=repr)


# Values -------------------------------------------------------------------------------------------------------------


@every_value
def test_stage_repr_evaluates_to_an_equal_stage(value):
    again = eval(repr(value), dict(SOURCES))
    assert again == value
    assert repr(again) == repr(value)


@pytest.mark.parametrize("row", STATEFUL, ids=lambda row: row.id)
def test_stateful_pipeline_repr_evaluates_to_an_equal_pipeline(row):
    assert eval(repr(row.pipeline), {name: getattr(pc, name) for name in pc.__all__}) == row.pipeline


@every_value
def test_stages_support_equality_hashing_pickling_and_copying(value):
    again = eval(repr(value), dict(SOURCES))
    for other in (again, copy.copy(value), copy.deepcopy(value), pickle.loads(pickle.dumps(value))):
        assert other == value
        assert hash(other) == hash(value)
        assert {value: 1}[other] == 1
        assert repr(other) == repr(value)


def test_different_stages_compare_unequal():
    for i, one in enumerate(VALUES):
        for other in VALUES[i + 1 :]:
            assert (one == other) == (repr(one) == repr(other)), (one, other)
    assert RING != "ring_reduce()"


@every_value
def test_stages_are_immutable(value):
    field = next(iter(dataclasses.fields(value)), None)
    if field is not None:
        with pytest.raises(dataclasses.FrozenInstanceError, match=f"cannot assign to field '{field.name}'"):
            setattr(value, field.name, None)


def test_a_pickled_pipeline_runs():
    inputs = [make("mixed", rank) for rank in range(3)]
    for row in PIPELINES:
        if row.ranks <= 3:
            again = pickle.loads(pickle.dumps(row.pipeline))
            assert oracle.same_bits(replace(row, pipeline=again).simulate(inputs).trees, row.simulate(inputs).trees)


# Chains -------------------------------------------------------------------------------------------------------------


def test_nested_chains_are_flattened():
    bucketize, compress, scale = pc.bucketize(64), pc.compress("bf16"), pc.scale(2.0)
    flat = pc.chain(bucketize, compress, RING, scale)
    assert flat == pc.chain(pc.chain(bucketize, compress), pc.chain(RING, scale))
    assert flat == pc.chain(bucketize, pc.chain(compress, RING), scale)
    assert flat == pc.chain(pc.chain(pc.chain(flat)))
    assert flat == pc.chain(pc.chain(), flat, pc.chain())
    assert repr(flat) == 'chain(bucketize(64), compress("bf16"), ring_reduce(), scale(2.0))'


def test_chain_of_a_single_stage_returns_that_stage():
    assert pc.chain(RING) is RING
    assert pc.chain(pc.chain(), RING) is RING
    bucketize = pc.bucketize()
    assert pc.chain(bucketize) is bucketize


def test_empty_chain_is_the_identity():
    assert repr(pc.chain()) == "chain()"
    assert not pc.chain().communicates
    results = pc.simulate(pc.chain(), [GRADS, {"w": torch.zeros(2)}]).trees
    assert results[0]["w"].tolist() == [1, 1]
    assert results[1]["w"].tolist() == [0, 0]


def test_chain_of_transforms_is_a_transform():
    prefix = pc.chain(pc.bucketize(64), pc.compress("bf16"))
    assert isinstance(prefix, pc.Transform)
    assert repr(prefix) == 'chain(bucketize(64), compress("bf16"))'
    inputs = [make("mixed", rank) for rank in range(3)]
    by_chain, by_call = pc.simulate(pc.chain(prefix, RING), inputs), pc.simulate(prefix(RING), inputs)
    assert oracle.same_bits(by_chain.trees, by_call.trees)
    assert by_chain.bytes == by_call.bytes


def test_transform_called_on_a_chain_wraps_the_whole_chain():
    first, second = pc.ring_reduce(), pc.broadcast()
    wraps_both = pc.compress("bf16")(pc.chain(first, second))
    assert repr(wraps_both) == 'compress("bf16")(chain(ring_reduce(), broadcast()))'
    wraps_one = pc.chain(pc.compress("bf16"), first, second)
    assert wraps_both != wraps_one
    inputs = [torch.ones(8)] * 2
    assert sum(pc.simulate(wraps_one, inputs).bytes) == 2 * 8 * 2 + 8 * 4
    assert sum(pc.simulate(wraps_both, inputs).bytes) == 2 * 8 * 2 + 8 * 2


NOTES: list[str] = []


@dataclass(frozen=True, repr=False)
class noting(pc.Transform):
    """A transform that appends to `NOTES` before and after it runs the inner pipeline."""

    what: str

    async def update(self, inner, tree, state, comm):
        NOTES.append(f"{self.what} in")
        out, inner_state = await inner.apply(tree, state["inner"], comm)
        NOTES.append(f"{self.what} out")
        return out, {"inner": inner_state}


def note(what: str) -> pc.Pipeline:
    def map_(tree: Any) -> Any:
        NOTES.append(what)
        return tree

    return pc.stateless(map_)


def test_a_transform_in_a_chain_wraps_the_stages_up_to_the_next_reducer():
    def run(pipeline: pc.Pipeline) -> str:
        NOTES.clear()
        pc.simulate(pipeline, [torch.ones(1)])
        return ", ".join(NOTES)

    a, b, x, y, z = noting("a"), noting("b"), note("x"), note("y"), note("z")
    assert run(pc.chain(x, a, b, RING, y)) == "x, a in, b in, b out, a out, y"
    assert run(pc.chain(a, x, b, RING, y)) == "a in, x, b in, b out, a out, y"
    assert run(pc.chain(a, pc.chain(RING, x))) == "a in, a out, x"
    assert run(a(pc.chain(RING, x))) == "a in, x, a out"
    assert run(pc.chain(a, RING, x, b, RING, y)) == "a in, a out, x, b in, b out, y"
    assert run(pc.chain(a, b(pc.chain(x, RING, y)), z)) == "a in, b in, x, y, b out, a out, z"


def test_pipeline_properties_are_derived_from_its_stages():
    assert (RING.communicates, RING.consensus, RING.stateful) == (True, True, False)
    assert (pc.scale(2.0).communicates, pc.scale(2.0).consensus) == (False, False)
    assert not pc.chain(RING, pc.gather_avg()).consensus
    assert pc.chain(pc.gather_avg(), pc.broadcast()).consensus
    assert pc.chain(momentum(), RING).stateful


# State --------------------------------------------------------------------------------------------------------------


def test_state_is_a_dict_keyed_by_stage_and_parameter_path():
    pipeline = pc.chain(momentum(0.5), RING, momentum(0.25), pc.all_gather_avg())
    state = pipeline.init({"fc": {"weight": torch.ones(2)}})
    assert state["step"] == 0
    assert set(state) == {"step", "momentum", "momentum_1", "rank", "ranks"}
    assert list(state["momentum"]["m"]) == ["fc.weight"]
    assert RING.init(GRADS) == {}


def test_scale_leaves_a_bool_tensor_unchanged():
    mask = torch.tensor([True, False])
    for factor in (1.0, 2.0, -1.0):
        assert oracle.same_bits({"mask": mask}, pc.scale(factor)({"mask": mask}))


def test_update_increments_the_step_without_mutating_the_input_state():
    pipeline = pc.chain(momentum(0.5), RING)
    states = [pipeline.init(GRADS) for _ in range(2)]
    originals = copy.deepcopy(states)
    run = pc.simulate(pipeline, [GRADS] * 2, states)
    assert [state["step"] for state in run.states] == [1, 1]
    assert all(oracle.same_bits(a["momentum"], b["momentum"]) for a, b in zip(states, originals, strict=True))


def test_custom_stage_state_does_not_underflow_with_loss_scaled_fp16_gradients():
    m, states = 0.0, None
    for step in range(3):
        small = [2.0**-30 * (1 + step + 2 * rank) for rank in range(2)]  # zero in float16, but for the scale
        grads = [{"w": torch.tensor([g * 2.0**24], dtype=torch.float16)} for g in small]
        run = pc.simulate(pc.chain(momentum(0.5), RING), grads, states, loss_scale=2.0**24)
        m, states = 0.5 * m + sum(small) / 2, run.states
        assert run.trees[0]["w"].item() == m * 2.0**24


def test_law_9_resuming_from_saved_state_is_bitwise_exact():
    pipeline = pc.chain(momentum(0.5), pc.bucketize(64), pc.compress("bf16"), RING, momentum(0.25), pc.all_to_all_avg())
    inputs = [[make("one_leaf", 10 * step + rank) for rank in range(3)] for step in range(4)]
    whole = broken = None
    for step in range(4):
        whole = pc.simulate(pipeline, inputs[step], whole and whole.states)
    for step in range(4):
        states = None
        if broken is not None:
            file = io.BytesIO()
            torch.save(broken.states, file)
            file.seek(0)
            states = torch.load(file, weights_only=True)
        broken = pc.simulate(pipeline, inputs[step], states)
    assert oracle.same_bits(whole.trees, broken.trees)
    assert [state["step"] for state in broken.states] == [4, 4, 4]
