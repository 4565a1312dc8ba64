"""Test that deprecated APIs still work, and that their warnings name the replacement."""

import copy
import importlib
import operator
import pickle
from dataclasses import dataclass

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from ptcollect.topologies import Part, Turn
from tests.support.ranks import on_ranks
from tests.support.releases import needs_fsdp2

KEY, CPU = pc.codecs.Key(3, "w", 1, 0), torch.device("cpu")
RANKS = [torch.tensor([float(rank)]) for rank in range(4)]


def deprecated(advice):
    return pytest.warns(DeprecationWarning, match=advice)


@pytest.mark.parametrize("name", ["int8", "int4", "ternary", "randk"])
def test_deprecated_codec_seed_argument_warns_and_still_seeds_the_encoding(name):
    make, options = getattr(pc.codecs, name), {} if name == "randk" else {"stochastic": True}
    with deprecated(f"call {name} without it") as caught:
        codecs = [make(seed=seed, **options) for seed in (0, 1, 1, 2)]
    assert caught[0].filename == __file__
    assert codecs[0] == make(**options)
    packets = [codec.encode(torch.linspace(-1, 2, 500), KEY).tolist() for codec in codecs]
    assert packets[0] != packets[1] == packets[2] != packets[3]


def test_deprecated_codec_methods_work_and_warn():
    with deprecated("seed=seed"):
        seeds = {KEY.generator(7, CPU).initial_seed(), KEY.generator(7, device=CPU).initial_seed()}
    assert seeds == {KEY.generator(CPU, seed=7).initial_seed()} != {KEY.generator(CPU).initial_seed()}
    codec, x, residual = pc.codecs.bf16(), torch.tensor([1.001]), torch.empty(1)
    with deprecated("add_residual"):
        codec.book(codec.encode(x, KEY), x, residual, 0.0, 1.0)
    assert residual == x - 1


def test_deprecated_comm_methods_work_and_warn():
    @pc.reducer(native=True)
    async def old(x, comm):
        await comm.exchange(send={}, recv={}, paired=True)
        return await comm.all_reduce(x * comm.wire_bytes(1), op="sum")

    with deprecated("paired|codec.wire_bytes|which sums") as caught:
        assert pc.simulate(old(), RANKS).trees[0].item() == 24
    assert len({str(each.message) for each in caught}) == 3


@dataclass(frozen=True, repr=False)
class reads_comm(pc.Transform):
    async def update(self, inner, tree, state, comm):
        total = await comm.all_reduce(torch.tensor(float(comm.rank)))
        inside = comm.replace(codec=pc.codecs.bf16())
        assert (comm.codec, inside.codec) == (None, pc.codecs.bf16())
        out, rest = await inner.apply(tree, state["inner"], inside)
        return {path: x * torch.tensor([comm.rank, comm.size, total]) for path, x in out.items()}, {"inner": rest}


@on_ranks(1, 3)
def test_using_the_comm_argument_in_a_transform_gives_no_deprecation_warning(rank, n):
    result = pc.chain(reads_comm(), pc.all_gather_avg())(torch.full((3,), 1.001 if n > 1 else 1.0))
    assert result.tolist() == [rank, n, sum(range(n))]


def test_legacy_comm_argument_of_a_transform_covers_the_whole_mesh():
    sync = pc.chain(reads_comm(), pc.ring_reduce(axis="b"))
    assert pc.simulate(sync, [torch.ones(3)] * 6, axes={"a": 3, "b": 2}).trees[4].tolist() == [4, 6, 15]


@dataclass(frozen=True, repr=False)
class star(pc.topologies.Topology):
    def part(self, n, step, rank):
        meets = [(r if rank == 0 else 0) if rank in (0, r) else None for r in range(1, n)]
        turns = tuple(Turn(peer, peer, 0.0 if peer is None else 1 / n) for peer in meets)
        return Part(1 - sum(turn.weight for turn in turns), turns)


def test_deprecated_topology_api_works_and_warns():
    with deprecated("define neighbours"):
        assert torch.cat(pc.simulate(pc.gossip_avg(star()), RANKS).trees).tolist() == [1.5, 0.75, 1.5, 2.25]
    with deprecated("weights="):
        topology = pc.topologies.matrix(rows=[[0.75, 0.25], [0.25, 0.75]])
    with deprecated("Topology.neighbours"):
        assert topology.part(2, 0, rank=1) == Part(0.75, (Turn(0, 0, 0.25),))


@pytest.mark.parametrize(("ranks", "expected"), [(2, [2, 4]), (4, [0, 1, 2, 3]), (5, [0, 1, 2, 3, 0])])
def test_reshard_without_a_pipeline_preserves_the_residual_sum(ranks, expected):
    states = [{"step": 2, "error_feedback": {"residual": {"w": x}}} for x in RANKS]
    with deprecated(r"reshard\(pipeline, states, ranks\)"):
        states = pc.reshard(states, ranks=ranks)
    assert [state["error_feedback"]["residual"]["w"].item() for state in states] == expected


def test_reshard_without_a_pipeline_restarts_push_sum():
    sync = pc.push_sum("ring")
    with deprecated("reshard"):
        states = pc.reshard(pc.simulate(sync, RANKS).states, 2)
    assert torch.cat(pc.simulate(sync, RANKS[:2], states).trees).tolist() == [0.5, 0.5]


def test_from_rank_local_rejects_the_state_of_another_rank():
    with deprecated("read_checkpoint"), pytest.raises(ValueError, match="rank1/"):
        pc.from_rank_local({"error_feedback": {"residual": {"rank3/w": torch.zeros(1)}}}, rank=1)


@needs_fsdp2
@on_ranks(4)
def test_the_fsdp_hook_averages_replicas(rank, n):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    torch.manual_seed(0)
    reference, inputs = torch.nn.Linear(3, 5), torch.randn(n, 2, 3)
    model = fully_shard(copy.deepcopy(reference), mesh=mesh["shard"])
    with deprecated("sync_fsdp"):
        hook = pc.as_fsdp_hook(pc.chain(pc.error_feedback(), pc.compress("fp16"), pc.ring_reduce()), mesh["replicate"])
    model.set_all_reduce_hook(hook)
    for _ in range(2):
        model(inputs[rank]).square().mean().backward()
        reference(inputs).square().mean().backward()
        hook.load_state_dict(hook.state_dict())
    torch.testing.assert_close(model.weight.grad.full_tensor(), reference.weight.grad, rtol=0, atol=1e-3)
    assert hook.state["step"] == 2
    for stage in (pc.low_rank(2), pc.clip_by_global_norm(1.0)):
        with deprecated("sync_fsdp"), pytest.raises(pc.PipelineError, match="a flattened shard"):
            pc.as_fsdp_hook(pc.chain(stage, pc.ring_reduce()), mesh["replicate"])


def test_skip_nonfinite_warns_only_if_it_returns_nan_without_a_loss_scale():
    trees, sync = [torch.tensor([torch.inf]), torch.ones(1)], pc.chain(pc.skip_nonfinite(), pc.ring_reduce())
    with pytest.warns(RuntimeWarning, match="zeros=True"):
        pc.simulate(sync, trees)
    assert pc.simulate(sync, trees, loss_scale=1.0).trees[1].isnan()
    assert pc.simulate(pc.chain(pc.skip_nonfinite(zeros=True), pc.ring_reduce()), trees).trees[1] == 0


@pytest.mark.parametrize("inner", ["ring_reduce()", "int8", 'partition({"*": ring_reduce()})'])
def test_deprecated_comm_keyword_works_and_warns(inner):
    class by_keyword(pc.Transform):
        async def update(self, inner, tree, state, comm):
            assert inner.sent(frozenset(tree), comm=comm) == inner.sent(frozenset(tree), comm)
            out, after = await inner.apply(tree, state["inner"], comm=comm)
            return out, {"inner": after}

    class delivers(pc.Transform):
        async def update(self, inner, tree, state, comm):
            out, _, after = await pc.deliver(inner, tree, state["inner"], comm=comm)
            return out, {"inner": after}

    class delegates(pc.Transform):
        async def update(self, inner, tree, state, comm):
            return await pc.compress("bf16").update(inner, tree, state, comm=comm)

    with deprecated(r"update\(comm"):
        assert pc.simulate(delegates()(pc.ring_reduce()), RANKS).trees[0] == 1.5
    with deprecated("context="):
        run = pc.simulate(by_keyword()(pc.parse(inner)), RANKS)
    torch.testing.assert_close(run.trees[0], torch.tensor([1.5]))
    with deprecated(r"deliver\(comm"):
        assert pc.simulate(delivers()(pc.ring_reduce()), RANKS).trees[0] == 1.5


def test_legacy_fast_path_flags_can_be_read_and_overridden():
    class flat(pc.Transform):
        reads_paths = False

    assert (flat().engine_hints.reads_paths, flat().defers_writes) == (False, False)
    assert (pc.ring_reduce().defers_writes, pc.skip_nonfinite(zeros=True).skips_with) == (True, 0.0)


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("options", "Peers"),
        ("comm.context", "Context"),
        ("planning.link", "Link"),
        ("step.traffic", "Traffic"),
        ("functional.vmap", "vmap"),
        ("parameters.diloco", "diloco"),
    ],
)
def test_old_module_paths_still_import_and_unpickle(path, name):
    assert getattr(importlib.import_module(f"ptcollect.{path}"), name) is getattr(pc, name)
    assert operator.attrgetter(f"{path}.{name}")(pc) is getattr(pc, name)
    assert pickle.loads(f"cptcollect.{path}\n{name}\n.".encode()) is getattr(pc, name)


def test_peak_memory_estimate_accepts_arguments_pickled_by_release_0_3():
    plan = pc.plan("int8", {"w": (64, 64)}, world=4, link=pc.Link("1gbit"))
    function, (*arguments, _) = plan._estimate_peak.func, plan._estimate_peak.args
    assert function(*arguments, {None: 4}) == plan.peak_bytes > 0
