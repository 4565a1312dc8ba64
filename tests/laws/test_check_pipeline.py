"""Test that `check_pipeline` accepts every built-in pipeline, and names the invariant that a faulty stage breaks."""

import itertools
from dataclasses import dataclass
from fractions import Fraction
from typing import Any, ClassVar

import pytest
import torch

import ptcollect as pc
from ptcollect.testing import check_pipeline
from tests.engine.functional.test_derivatives import shift_right
from tests.engine.functional.test_vmap import OVER_STEPS, find_mesh
from tests.support.ranks import on_ranks
from tests.support.tables import PIPELINES, STATEFUL

RING = pc.ring_reduce()


@pytest.mark.parametrize("row", [*PIPELINES[::3], *STATEFUL], ids=lambda row: row.id)
def test_built_in_pipelines_pass_check_pipeline(row):
    steps = None if row.pipeline.stateful else 1
    check_pipeline(row.pipeline, ranks=max(2, row.ranks), axes=row.mesh and row.mesh(4), steps=steps)


@pytest.mark.parametrize("sync", [*OVER_STEPS, shift_right()])
def test_recipes_pass_check_pipeline(sync):
    check_pipeline(sync, axes=find_mesh(sync))


@dataclass(frozen=True, repr=False)
class eager(pc.Transform):
    """A transform that returns the previous call's mean, with this rank's contribution replaced by its new input."""

    stateful = True

    def init(self, inner, params):
        return {"others": {path: torch.zeros_like(p) for path, p in params.items()}, "inner": inner.begin(params)}

    async def update(self, inner, tree, state, comm):
        mean, rest = await inner.apply(tree, state["inner"], comm)
        out = {path: state["others"][path] + x / comm.size for path, x in tree.items()}
        return out, {"others": {path: mean[path] - x / comm.size for path, x in tree.items()}, "inner": rest}


class declared(eager):
    consensus = False


class shares_state(declared):
    merges: ClassVar = {"others": "same"}


@on_ranks(3, stage=(eager(), declared()))
def test_a_transform_with_rank_dependent_results_resumes_correctly_from_a_checkpoint(rank, n, stage):
    sync = pc.chain(pc.diloco(1, outer=pc.sgd(0.5)), stage, RING)
    moves = torch.randn(4, n, 2, generator=torch.Generator().manual_seed(0))
    expected = previous = torch.zeros(n, 2)
    x, state = expected[rank], sync.init(expected[rank])
    for move in moves:
        torch.distributed.broadcast_object_list(saved := [pc.consolidate(sync, state)])
        x, state = sync.update(x - move[rank], saved[0])
        expected, previous = expected - 0.5 * (previous.mean(0) + (move - previous) / n), move
    torch.testing.assert_close(x, expected[rank])


def test_transform_declaring_no_consensus_passes_the_check_but_is_rejected_as_ddp_hook():
    check_pipeline(sync := pc.chain(pc.diloco(2), declared(), RING))
    assert not sync.consensus
    with pytest.raises(pc.PipelineError, match="DDP needs identical"):
        pc.as_ddp_hook(pc.chain(declared(), RING), torch.nn.Linear(1, 1))


@dataclass(frozen=True, repr=False)
class remembers(pc.Transform):
    stateful = True
    keep: Any

    def init(self, inner, params):
        return {"last": {p: self.keep(torch.zeros_like(x)) for p, x in params.items()}, "inner": inner.begin(params)}

    async def update(self, inner, tree, state, comm):
        out, rest = await inner.apply(tree, state["inner"], comm)
        return out, {"last": {path: self.keep(x) for path, x in tree.items()}, "inner": rest}


class keeps_input(pc.Pipeline):
    """A deliberately faulty pipeline that stores its input tensors in its state without copying them.

    It subclasses `Pipeline` because the library copies the state of a `Transform`, which would hide the fault.
    """

    keepers = property(lambda self: (self,))

    def begin(self, params):
        return ({"last": {path: torch.zeros_like(x) for path, x in params.items()}},)

    async def apply(self, tree, state, context):
        return tree, ({"last": dict(tree)},)


class hides_nan(pc.Codec):
    def wire_bytes(self, numel):
        return numel

    def encode(self, x, key):
        return (x > 0).view(torch.uint8)

    def decode(self, packet, numel, dtype):
        return packet.to(dtype)


@pc.reducer
async def misplaces_residual(x, comm):
    comm.encode(x)
    return await pc.all_gather_avg.function(x, comm)


@dataclass(frozen=True, repr=False)
class before(pc.Transform):
    """Multiplies each leaf by ``factor(leaf, tree, comm)``."""

    factor: Any

    async def update(self, inner, tree, state, comm):
        given = {path: x * self.factor(x, tree, comm) for path, x in tree.items()}
        out, rest = await inner.apply(given, state["inner"], comm)
        return out, {"inner": rest}


def declare(factor, **attributes):
    return pc.chain(type("declared", (before,), attributes)(factor), RING)


def draw_from_global_seed(x, tree, comm):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return torch.rand(())


async def rotate(x, comm):
    """Shift `x` around the ring of ranks by one position, and then by a distance that depends on the step."""
    for distance in (1, comm.step % (comm.size - 2) + 2):
        target, source = (comm.rank + distance) % comm.size, (comm.rank - distance) % comm.size
        x = comm.decode((await comm.exchange(send={target: comm.encode(x)}, recv={source: len(x)}))[source])
    return x


async def take_soft_maximum(x, comm):
    return (await take_mean(x.exp(), comm)).log()


async def take_mean(x, comm):
    return await pc.all_gather_avg.function(x, comm)


def test_stages_with_correctly_declared_properties_pass():
    check_pipeline(declare(lambda x, tree, comm: x.abs(), leafwise=True, elementwise=True))
    check_pipeline(declare(lambda x, tree, comm: 1 / x.norm().clamp(min=1), leafwise=True, robust=True))
    check_pipeline(declare(lambda x, tree, comm: comm.step, uses_step=True))
    check_pipeline(pc.reducer(consensus=False, averages=False, copies=True, uses_step=True)(rotate)(), ranks=4)
    check_pipeline(pc.reducer(same_peers=True)(take_mean)())
    check_pipeline(pc.reducer(averages="unweighted")(take_soft_maximum)())


def test_stages_that_require_a_mesh_or_a_codec_pass():
    on_mesh = pc.chain(before(lambda x, tree, comm: comm.axes["a"].size), pc.ring_reduce(axis="b"))
    check_pipeline(on_mesh, axes={"a": 2, "b": 2})

    async def needs_topk(x, comm):
        assert comm.codec.name == "topk"
        return await take_mean(x, comm)

    check_pipeline(pc.chain(pc.compress("topk"), pc.reducer(needs_topk)()))
    check_pipeline(pc.chain(pc.compress("topk"), before(lambda x, tree, comm: comm.codec.ratio), RING))


def test_check_pipeline_tolerates_rounding_differences_in_python_floats_in_the_state():
    class remembers_norm(before):
        stateful = True

        def init(self, inner, params):
            return {"norm": 0.0, "inner": inner.begin(params)}

        async def update(self, inner, tree, state, comm):
            out, rest = await inner.apply(tree, state["inner"], comm)
            return out, {"norm": sum(x.double().norm().item() for x in out.values()), "inner": rest}

    check_pipeline(pc.chain(remembers_norm(None), RING), ranks=5)


def test_check_pipeline_rejects_a_reducer_that_reads_the_step_without_declaring_uses_step():
    with pytest.raises(pc.PipelineError, match=r"rotate\(\) reads the step.*declare uses_step"):
        check_pipeline(pc.reducer(consensus=False, averages=False)(rotate)(), ranks=4)


CALLS = itertools.count()
FAULTS = {
    "agreement.*declare consensus=False": pc.chain(pc.diloco(2), eager(), RING),
    "agreement.*`merges` says": pc.chain(shares_state(), RING),
    "purity.*in place": pc.chain(remembers(lambda x: x.mul_(2).clone()), RING),
    "purity.*global random": pc.chain(remembers(torch.rand_like), RING),
    "purity.*shares memory": keeps_input(),
    "determinism": pc.chain(remembers(lambda x: x + next(CALLS)), RING),
    "exact resume.*plain data": pc.chain(remembers(lambda x: Fraction(1)), RING),
    "NaN propagation": pc.chain(pc.compress(hides_nan()), pc.reducer(robust=True)(take_mean)()),
    "conservation": pc.chain(pc.error_feedback(), pc.compress("int4"), misplaces_residual()),
    "correct declarations.*declare uses_step": declare(
        lambda x, tree, comm: comm.step > 500, round_schedule=pc.Schedule(1)
    ),
    "correct declarations.*`leafwise`": declare(
        lambda x, tree, comm: tree["scale"] if len(tree) > 1 else 1, leafwise=True
    ),
    "correct declarations.*`elementwise`": declare(lambda x, tree, comm: x.norm(), elementwise=True),
    "correct declarations.*`robust`": declare(lambda x, tree, comm: 1, robust=True),
    "correct declarations.*gossips": declare(lambda x, tree, comm: 1, gossips=True),
    "correct declarations.*does not return the mean": pc.reducer(take_soft_maximum)(),
    "correct declarations.*`copies`": pc.reducer(copies=True)(take_mean)(),
    "correct declarations.*`keeps_dropped`": pc.reducer(keeps_dropped=True)(take_mean)(),
    "correct declarations.*`same_peers`": pc.reducer(consensus=False, averages=False, same_peers=True, uses_step=True)(
        rotate
    )(),
    "consistency with pc.vmap": declare(draw_from_global_seed),
    "derivatives": pc.reducer(consensus=False, averages=False, transpose="self")(shift_right.function)(),
}


@pytest.mark.filterwarnings("ignore:.*reads context.step")
@pytest.mark.parametrize("law", FAULTS)
def test_faulty_stage_raises_an_error_that_names_the_violated_invariant(law):
    with pytest.raises(AssertionError, match=f"failed the check for {law}"):
        check_pipeline(FAULTS[law])


@pytest.mark.parametrize("nodes", [2, [0, 0, 0, 1, 1]])
@pytest.mark.parametrize("text", ["dense", "int8", "sqrt8", "sqrt5", "sqrt4", "low_rank", "recipes.diloco(2)"])
def test_preset_pipelines_pass_check_pipeline_on_several_nodes(text, nodes):
    check_pipeline(text, nodes=nodes)


@pc.reducer
async def mean_within_node(x, comm):
    return (await comm.all_gather(x, among=comm.within_node)).view(-1, len(x)).mean(0)


@pc.reducer
async def mean_of_node_means(x, comm):
    rows = (await comm.all_gather(x)).view(-1, len(x))
    return torch.stack([rows[list(node)].mean(0) for node in comm.nodes]).mean(0)


@pytest.mark.parametrize(
    ("faulty", "nodes", "law"),
    [(mean_within_node(), 2, "agreement on 4"), (mean_of_node_means(), ["a", "a", "b"], "correct declarations on 3")],
)
def test_check_pipeline_with_the_nodes_option_detects_multi_node_bugs(faulty, nodes, law):
    check_pipeline(faulty)
    with pytest.raises(AssertionError, match=f"check for {law} ranks with nodes="):
        check_pipeline(faulty, nodes=nodes)


def test_an_error_about_nan_says_that_the_check_injected_it():
    @pc.transform(consensus=True)
    async def counts(tree, reduce):
        int(tree["scale"])
        return await reduce(tree)

    with pytest.raises(ValueError, match="NaN") as caught:
        pc.testing.check_pipeline(pc.chain(counts(), RING))
    assert caught.value.__notes__[-1].startswith("check_pipeline injected NaN")


@pytest.mark.parametrize(
    "combine", [lambda g: g - g.mean(), lambda g: g * 1e-3 / g.norm()], ids=["center", "normalize"]
)
def test_a_small_dependence_on_other_elements_inside_shard_is_not_taken_for_rounding(combine):
    @pc.transform(consensus=True, leafwise=True, elementwise=True)
    async def combines(tree, reduce):
        return await reduce({path: combine(g) for path, g in tree.items()})

    with pytest.raises(AssertionError, match="depends on other elements; remove `elementwise`"):
        check_pipeline(pc.chain(pc.shard(), combines(), RING), like={"w": torch.zeros(256, 256)})
