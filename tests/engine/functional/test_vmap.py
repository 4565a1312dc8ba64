"""Tests that every built-in pipeline gives the same results under `pc.vmap` as under `simulate`."""

from dataclasses import dataclass

import optree
import pytest
import torch
import torchopt

import ptcollect as pc
from tests.support import oracle
from tests.support.tables import PIPELINES, STATEFUL, trees

R, RING = pc.recipes, pc.ring_reduce()
ROWS = (*PIPELINES, *STATEFUL)
STORED = pc.chain(pc.error_feedback(store="int8"), pc.compress("sign"), RING)
OVER_STEPS = [
    *(getattr(R, name)(2) for name in ("power_sgd", "dion", "one_bit_adam", "local_sgd", "diloco", "muloco")),
    *(R.sparse_loco(2), R.noloco(2), R.loco(), R.demo(), R.choco(), R.qgz(), R.sdp4bit()),
    R.streaming_diloco(4, fragments=2, delay=1),
    pc.chain(pc.skip_nonfinite(zeros=True), pc.momentum(), pc.gossip_avg("random_matching")),
    pc.chain(pc.compress("int8"), pc.push_sum()),
    pc.chain(pc.compress("randk"), pc.all_gather_avg(), pc.compress("randk"), RING),
    pc.piecewise({0: STORED, 2: STORED}),
    pc.chain(pc.diloco(1, outer=torchopt.adam(0.1)), RING),
    pc.piecewise({0: RING, 1: R.diloco(2)}),
]


def stack(per_rank):
    def join(*values):
        return torch.stack(values) if isinstance(values[0], torch.Tensor) else values[0]

    return optree.tree_map(join, *per_rank, namespace="ptcollect")


def find_mesh(sync):
    return {"node": 2, "local": 2} if any(stage.name == "shard" for stage in sync.all_stages()) else None


@pytest.mark.parametrize("index", range(len(ROWS)), ids=[row.id for row in ROWS])
def test_built_in_pipelines_under_vmap_match_the_reference_implementation(index):
    row = ROWS[index]
    other = ("strided", "complex", "narrow", "dataclass", "empties")[index % 5]
    for name, n in (("mixed", max(4, row.ranks)), (other, max(1 + index % 3, row.ranks))):
        inputs = trees(name, n)
        step = pc.vmap(row.pipeline.update, (0, None), axes=row.mesh and row.mesh(n))
        results = oracle.leaves(step(stack(inputs), row.pipeline.init(inputs[0]))[0])
        for rank, expected in enumerate(row.expected(inputs)):
            for got, given, leaf in zip(results, oracle.leaves(inputs[0]), expected, strict=True):
                assert (
                    got is None
                    if leaf is None
                    else (got.dtype, oracle.complaint(got[rank], leaf)) == (row.result_dtype(given.dtype), None)
                )


@pytest.mark.parametrize("sync", OVER_STEPS)
@pytest.mark.filterwarnings("ignore:There is a performance drop.*addcmul_")  # in torchopt
def test_steps_with_state_and_nan_match_simulate(sync):
    values = torch.randn(6, 4, 64, 64, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    values[3, 1, 0, 0] = torch.nan
    start, axes = {"w": values[0, 0], "b": values[0, 0, 0]}, find_mesh(sync)
    states, state = [sync.init(start)] * 4, pc.vmap(sync.init)(stack([start] * 4))
    for batch in values:
        inputs = [{"w": x, "b": x[0] * 2} for x in batch]
        run = pc.simulate(sync, inputs, states, axes=axes)
        (result, state), states = pc.vmap(sync.update, axes=axes)(stack(inputs), state), run.states
        torch.testing.assert_close(result, stack(run.trees), equal_nan=True)
    assert state.get("skip_nonfinite") == states[0].get("skip_nonfinite")


def test_reducers_are_correct_on_a_thousand_virtual_ranks():
    x = torch.arange(1000.0)
    assert pc.vmap(RING)({"x": x, "count": x.long() * 2})["count"].unique().tolist() == [999]
    assert pc.vmap(pc.median_avg())(x).unique().tolist() == [499.5]
    torch.testing.assert_close(pc.vmap(pc.gossip_avg("ring"))(x), (x.roll(1) + x + x.roll(-1)) / 3)
    torch.testing.assert_close(pc.vmap(RING)(torch.full((1000,), 3e38))[0], torch.tensor(3e38))


def test_vmap_handles_nested_in_dims_keyword_arguments_and_randomness():
    def step(data, *, factor):
        return pc.ring_reduce("sum")(data["shared"]) * factor + data["own"], torch.rand(()), "text"

    data = {"own": torch.arange(3.0).view(1, 3), "shared": torch.ones(1)}
    total, random, text = pc.vmap(step, ({"own": -1, "shared": None},))(data, factor=2)
    assert (total.tolist(), len(random.unique()), text) == ([[6], [7], [8]], 3, "text")
    assert len(pc.vmap(lambda _: torch.rand(()), randomness="same")(torch.arange(3)).unique()) == 1


def test_weighted_mean_ignores_nan_from_a_zero_weight_rank_and_does_not_overflow_fp16():
    x, weights = torch.tensor([torch.nan, 40000, 40000], dtype=torch.float16), torch.tensor([0, 9, 1])
    assert pc.vmap(lambda x, w: RING(x, weight=w))(x, weights).tolist() == [40000] * 3


@dataclass(frozen=True, repr=False)
class by_rank(pc.Transform):
    async def update(self, inner, tree, state, comm):
        count = await comm.all_reduce(torch.ones(()))
        scaled = {path: x * comm.rank * count / await comm.all_reduce(x.clone()) for path, x in tree.items()}
        out, rest = await inner.apply(scaled, state["inner"], comm)
        return out, {"inner": rest}


class reads_values(by_rank):
    traceable = False

    async def update(self, inner, tree, state, comm):
        return await super().update(inner, {p: x if x.item() > 0 else -x for p, x in tree.items()}, state, comm)


@pytest.mark.parametrize("stage", [by_rank(), reads_values()], ids=repr)
def test_traceable_and_untraceable_custom_transforms_run_under_vmap(stage):
    torch.testing.assert_close(pc.vmap(pc.chain(stage, RING))(torch.tensor([1.0, 2, 5])), torch.full((3,), 1.5))


def test_invalid_vmap_usage_raises_descriptive_errors():
    x, diloco = torch.arange(3.0), pc.chain(pc.diloco(1), RING)
    with pytest.raises(ValueError, match=r"3 ranks in dim 0 of args\[1\]\['diloco'\].*in_dims=None"):
        pc.vmap(diloco.update)(x, diloco.init(x[0]))
    with pytest.raises(pc.TreeMismatchError, match="replicas differ"):
        pc.vmap(diloco.update)(x, pc.vmap(diloco.init)(x))
    with pytest.raises(ValueError, match="no tensor argument is mapped over"):
        pc.vmap(RING, None)(x)
    with pytest.raises(ValueError, match="require 4 ranks, got a batch of 3"):
        pc.vmap(RING, axes={"a": 2, "b": 2})(x)
    with pytest.raises(ValueError, match="root=5 is out of range"):
        pc.vmap(pc.broadcast(5))(x)
    with pytest.raises(pc.PipelineError, match="use axes= for a mesh"):
        pc.vmap(pc.vmap(RING))(torch.ones(2, 2))
