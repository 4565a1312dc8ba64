"""Tests of two FSDP2 replicas with two shards each, against single-process training and `simulate`."""

from __future__ import annotations

import copy
import functools
import re
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.checkpoint import checkpoint

import ptcollect as pc
from tests.support import oracle
from tests.support.gathering import gather_objects
from tests.support.pages import read_blocks
from tests.support.platforms import LOOPBACK, needs_hash_store
from tests.support.ranks import in_turn, on_ranks

RING = pc.chain(pc.bucketize(64), pc.ring_reduce())
RESIDUALS = pc.chain(pc.error_feedback(), pc.bucketize(64), pc.compress("int8"), pc.ring_reduce())
BY_NAME = {
    "*.bias": RING,
    "layers.1.*": pc.chain(pc.error_feedback(), pc.low_rank(1), pc.ring_reduce()),
    "*": pc.chain(pc.error_feedback(), pc.compress("int8"), pc.all_to_all_avg()),
}
PIPELINES = (RESIDUALS, pc.chain(pc.skip_nonfinite(), pc.partition(BY_NAME)))


class Net(nn.Module):
    """A model whose layers shard unevenly over two ranks, with further parameters in the root module."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList([nn.Linear(5, 7), nn.Linear(7, 7, bias=False), nn.Linear(7, 3)])
        self.shift = nn.Parameter(torch.zeros(3))
        self.unused = nn.Linear(3, 2)

    def forward(self, x: Tensor, *, more: bool = False) -> Tensor:
        for layer in self.layers:
            x = torch.tanh(layer(x))
        return self.unused(x + self.shift) if more else x + self.shift


def build_seeded_net(dtype: torch.dtype = torch.float32) -> Net:
    torch.manual_seed(3)
    return Net().to(dtype)


def batch(step: int, rank: int) -> Tensor:
    return torch.randn(3, 5, generator=torch.Generator().manual_seed(10 * step + rank)) * (rank + 1)


def loss_of(model: nn.Module, x: Tensor, **options: Any) -> Tensor:
    return model(x, **options).square().mean()


def build_replica_mesh() -> DeviceMesh:
    return init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))


def build_sharded_net(mesh: DeviceMesh, dtype: torch.dtype = torch.float32, **options: Any) -> Net:
    """Return a replica of the model, sharded over ``mesh["shard"]``."""
    model = build_seeded_net(dtype)
    for layer in model.layers:
        fully_shard(layer, mesh=mesh["shard"], **options)
    return fully_shard(model, mesh=mesh["shard"], **options)


def step(model: nn.Module) -> None:
    """Take a plain SGD step, and clear the gradients."""
    with torch.no_grad():
        for p in model.parameters():
            if p.grad is not None:
                p -= 0.1 * p.grad
    model.zero_grad()


def locals_of(tensors: Any) -> list[Tensor | None]:
    return [None if each is None else each.to_local().clone() for each in tensors]


def assert_gradients_close(model: nn.Module, alone: nn.Module, tolerance: float) -> None:
    """Assert that `model`'s gradients match those of the reference `alone`, relative to each one's largest element."""
    for (name, p), q in zip(model.named_parameters(), alone.parameters(), strict=True):
        if q.grad is None:
            continue
        error = (p.grad.full_tensor().double() - q.grad.double()).abs().max()
        assert error <= tolerance * q.grad.abs().max(), f"{name}: off by {error}"


def compute_reference(dtype: torch.dtype, *steps: int) -> Net:
    """Return an unsharded float64 model with gradients accumulated over all ranks' batches of the given steps."""
    model = build_seeded_net(dtype).double()
    for step in steps:
        loss_of(model, torch.cat([batch(step, rank) for rank in range(4)]).double()).backward()
    return model


def assert_identical(got: Any, wanted: Any) -> None:
    if isinstance(wanted, dict):
        assert got.keys() == wanted.keys()
        for key, value in wanted.items():
            assert_identical(got[key], value)
    elif isinstance(wanted, Tensor):
        assert oracle.same_bits(got, wanted), f"got {got}, expected {wanted}"
    else:
        assert got == wanted


@on_ranks(4, dtype=(torch.float32, torch.float64, torch.bfloat16), group=in_turn(["mesh", "group"]))
def test_averaged_gradients_match_a_single_process(rank: int, n: int, dtype: torch.dtype, group: str):
    mesh = build_replica_mesh()
    replicas = mesh["replicate"] if group == "mesh" else mesh["replicate"].get_group()
    options = {}
    if dtype == torch.bfloat16:  # bf16 reduces, on float32 parameters
        options["mp_policy"] = MixedPrecisionPolicy(reduce_dtype=dtype)
        dtype = torch.float32
    model = build_sharded_net(mesh, dtype, **options)
    pc.sync_fsdp(RING, model, replicas)
    loss_of(model, batch(0, rank).to(dtype)).backward()
    assert_gradients_close(model, compute_reference(dtype, 0), 2.0**-7 if options else 4 * torch.finfo(dtype).eps)
    local_grads = locals_of(p.grad for p in model.parameters())
    for other in gather_objects(local_grads, mesh["replicate"].get_group()):
        assert_identical(dict(enumerate(other)), dict(enumerate(local_grads)))


@on_ranks(4, sync=range(len(PIPELINES)))
def test_gradients_and_state_match_the_simulation_bitwise(rank: int, n: int, sync: int):
    mesh, pipeline = build_replica_mesh(), PIPELINES[sync]
    model, twin = build_sharded_net(mesh), build_sharded_net(mesh)
    handle = pc.sync_fsdp(pipeline, model, mesh["replicate"])
    states, replicas, replica = None, mesh["replicate"].get_group(), mesh["replicate"].get_local_rank()
    names = [name for name, p in model.named_parameters() if not name.startswith("unused")]
    for number in range(3):
        loss_of(model, batch(number, rank)).backward()
        loss_of(twin, batch(number, rank)).backward()
        local_grads = {name: p.grad.to_local() for name, p in twin.named_parameters() if p.grad is not None}
        run = pc.simulate(
            pipeline, gather_objects(local_grads, replicas), states or [pipeline.init(model)] * 2, missing="zeros"
        )
        states = run.states
        for name, p in twin.named_parameters():
            got = dict(model.named_parameters())[name].grad
            if name in names:
                assert_identical(got.to_local(), run.trees[replica][name])
                p.grad = got.clone()
            else:
                assert got is None
        assert_identical(handle.state, {"shard": handle.state["shard"], **states[replica]})
        step(model)
        step(twin)


@on_ranks(4)
def test_accumulated_gradients_are_synchronised_once(rank: int, n: int):
    mesh = build_replica_mesh()
    for way in ("FSDP", "no_sync"):
        model = build_sharded_net(mesh)
        handle = pc.sync_fsdp(RING, model, mesh["replicate"])
        with pc.traffic() as nothing, handle.no_sync() if way == "no_sync" else nullcontext():
            model.set_requires_gradient_sync(way == "no_sync")
            loss_of(model, batch(0, rank)).backward()
        assert nothing.messages == 0
        model.set_requires_gradient_sync(True)
        loss_of(model, batch(1, rank)).backward()
        assert_gradients_close(model, compute_reference(torch.float32, 0, 1), 4 * torch.finfo(torch.float32).eps)


@on_ranks(4, reentrant=(False, True))
def test_gradients_are_sent_once_with_activation_checkpointing(rank: int, n: int, reentrant: bool):
    mesh = build_replica_mesh()
    model = build_sharded_net(mesh)
    for layer in model.layers:
        layer.forward = functools.partial(checkpoint, layer.forward, use_reentrant=reentrant)
    one_bucket = pc.chain(pc.bucketize(), pc.ring_reduce())  # a bucket of one element would be padded
    pc.sync_fsdp(one_bucket, model, mesh["replicate"])
    with pc.traffic() as sent:
        loss_of(model, batch(0, rank).requires_grad_()).backward()
    assert_gradients_close(model, compute_reference(torch.float32, 0), 4 * torch.finfo(torch.float32).eps)
    once = 4 * sum(p.grad.to_local().numel() for p in model.parameters() if p.grad is not None)
    assert sent.bytes == once, f"{sent} instead of {once} bytes"


@on_ranks(4, over=("replicas", "mesh"))
def test_checkpoint_resumes_bitwise_and_loads_on_fewer_replicas(rank: int, n: int, over: str, tmp_path: Path):
    # State exists before the first step, so that there is something to load into.
    mesh, folder = build_replica_mesh(), tmp_path
    pipeline, group = RESIDUALS, mesh["replicate"]
    if over == "mesh":
        reducer = pc.ring_reduce(axis="replicate")
        pipeline = pc.chain(
            pc.error_feedback(), pc.low_rank(1), pc.compress("int8"), reducer, pc.clip_by_global_norm(0.1)
        )
        group = mesh
    model = build_sharded_net(mesh)
    handle = pc.sync_fsdp(pipeline, model, group)
    for number in range(4):
        if number == 2:
            dcp.save({"model": model.state_dict(), "sync": handle}, checkpoint_id=folder)
            residuals = handle.state["error_feedback"]["residual"]
        loss_of(model, batch(number, rank)).backward()
        step(model)
    other = build_sharded_net(mesh)
    resumed = pc.sync_fsdp(pipeline, other, group)
    saved = {"model": other.state_dict(), "sync": resumed}
    dcp.load(saved, checkpoint_id=folder)
    other.load_state_dict(saved["model"])
    assert_identical(resumed.state["error_feedback"]["residual"], residuals)
    assert resumed.state["step"] == 2
    assert any(leaf.any() for leaf in residuals.values())
    for number in (2, 3):
        loss_of(other, batch(number, rank)).backward()
        step(other)
    assert_identical(dict(enumerate(locals_of(other.parameters()))), dict(enumerate(locals_of(model.parameters()))))
    assert_identical(resumed.state, handle.state)
    resumed.load_state_dict(handle.state)  # a per-rank state also loads

    fewer = DeviceMesh("cpu", [[0, 1]], mesh_dim_names=("replicate", "shard"))  # one replica is left
    residuals_by_rank = gather_objects(residuals)
    if rank < 2:
        last = pc.sync_fsdp(pipeline, build_sharded_net(fewer), fewer if over == "mesh" else fewer["replicate"])
        dcp.load({"sync": last}, checkpoint_id=folder, process_group=fewer["shard"].get_group())
        for name, leaf in last.state["error_feedback"]["residual"].items():
            torch.testing.assert_close(leaf, (residuals_by_rank[rank][name] + residuals_by_rank[rank + 2][name]) / 2)
        with pytest.raises(
            pc.PipelineError, match=r"expected the state of shard \d of 2 \(shard\), got the state of shard 0 of 3"
        ):
            last.load_state_dict({"shard 0 of 3": {}})


@on_ranks(4)
def test_clipping_uses_the_global_norm_over_all_shards(rank: int, n: int):
    mesh = build_replica_mesh()
    model, reference = build_sharded_net(mesh), compute_reference(torch.float32, 0)
    pc.sync_fsdp(pc.chain(pc.ring_reduce(axis="replicate"), pc.clip_by_global_norm(0.1)), model, mesh)
    loss_of(model, batch(0, rank)).backward()
    assert torch.nn.utils.clip_grad_norm_(reference.parameters(), 0.1) > 0.2
    assert_gradients_close(model, reference, 2e-5)  # torch adds 1e-6 to the norm


@on_ranks(4)
def test_clipping_uses_the_global_norm_under_tensor_parallelism(rank: int, n: int):
    mesh = build_replica_mesh()
    for clip in (pc.clip_by_global_norm(0.1), pc.clip_by_global_norm(0.1, axis="shard")):
        torch.manual_seed(3)
        model = nn.Sequential(nn.Linear(5, 8), nn.Linear(8, 3), nn.Linear(3, 3))  # the last is whole on every rank
        reference = copy.deepcopy(model).double()
        parallelize_module(model, mesh["shard"], {"0": ColwiseParallel(), "1": RowwiseParallel()})
        for replica in range(2):
            (loss_of(reference, batch(0, replica).double()) / 2).backward()
        loss_of(model, batch(0, rank // 2)).backward()
        pc.sync_grads(pc.chain(pc.ring_reduce(axis="replicate"), clip), model, group=mesh)
        assert torch.nn.utils.clip_grad_norm_(reference.parameters(), 0.1) > 0.2
        for p, q in zip(model.parameters(), reference.parameters(), strict=True):
            grad = p.grad.full_tensor() if isinstance(p.grad, DTensor) else p.grad
            torch.testing.assert_close(grad.double(), q.grad, rtol=2e-5, atol=1e-7)


@on_ranks(4)
def test_parameters_unused_in_some_steps_or_replicas_get_correct_gradients(rank: int, n: int):
    mesh = build_replica_mesh()
    for pipeline, tolerance in ((RING, 1e-6), (RESIDUALS, 0.1)):
        model = build_sharded_net(mesh)
        pc.sync_fsdp(pipeline, model, mesh["replicate"])
        for used in ((), (0, 1), (1,), ()):
            reference = build_seeded_net().double()
            for other in range(4):
                (loss_of(reference, batch(0, other).double(), more=other // 2 in used) / 4).backward()
            loss_of(model, batch(0, rank), more=rank // 2 in used).backward()
            assert (model.unused.weight.grad is None) == (not used)
            assert_gradients_close(model, reference, tolerance)
            model.zero_grad()


class Boom(Exception):  # noqa: N818
    pass


ARMED: list[bool] = []


@dataclass(frozen=True, repr=False)
class raising(pc.Transform):
    """A pipeline stage that raises `Boom` on `rank` while the flag `ARMED` is set.

    It raises before the reduction or, if `late`, after the reduction.
    """

    rank: int
    late: bool = False

    async def update(self, inner: pc.Pipeline, tree: Any, state: Any, comm: pc.Comm) -> Any:
        should_raise = dist.get_rank() == self.rank and ARMED
        if should_raise and not self.late:
            raise Boom("of the stage")
        out, inner_state = await inner.apply(tree, state["inner"], comm)
        if should_raise:
            raise Boom("of the stage")
        return out, {"inner": inner_state}


@on_ranks(4, late=(False, True))
def test_stage_error_propagates_to_peer_replicas_and_the_next_step_works(rank: int, n: int, late: bool):
    mesh, culprit, replica = build_replica_mesh(), 2, 0
    pipeline = pc.chain(raising(culprit, late=late), RESIDUALS)
    model, good = build_sharded_net(mesh), build_sharded_net(mesh)
    handles = [pc.sync_fsdp(pipeline, each, mesh["replicate"]) for each in (model, good)]
    for each in (model, good):
        loss_of(each, batch(0, rank)).backward()
        step(each)
    before = handles[0].state
    ARMED.append(True)
    caught: Exception | None = None
    try:
        loss_of(model, batch(1, rank)).backward()
    except (Boom, pc.PeerLostError) as error:
        caught = error
    ARMED.clear()
    if late and rank == replica:  # this rank finished the call, and sees the error in the next
        assert caught is None
    else:
        assert isinstance(caught, {culprit: Boom, replica: pc.PeerLostError}.get(rank, type(None))), repr(caught)
    model.zero_grad()
    handles[0].load_state_dict(before)
    if late and rank in (culprit, replica):
        with pytest.raises(pc.PeerLostError, match="the previous call failed on rank 1"):
            loss_of(model, batch(1, rank)).backward()
    else:
        loss_of(model, batch(1, rank)).backward()
    if not late:
        loss_of(good, batch(1, rank)).backward()
        assert_identical(
            dict(enumerate(locals_of(p.grad for p in model.parameters()))),
            dict(enumerate(locals_of(p.grad for p in good.parameters()))),
        )
        assert_identical(handles[0].state, handles[1].state)


@on_ranks(4)
def test_invalid_group_or_unequal_replicas_raise_before_the_first_step(rank: int, n: int):
    mesh = build_replica_mesh()
    model = build_sharded_net(mesh)
    for group in (None, mesh["shard"]):
        with pytest.raises(pc.PipelineError, match=r"sharded along 'shard'.*group=mesh\[\"replicate\"\]"):
            pc.sync_fsdp(RING, model, group)  # type: ignore[arg-type]
    with pytest.raises(pc.PipelineError, match="a mesh with the dims 'replicate', 'shard'"):
        pc.sync_fsdp(RING, model, mesh)
    with torch.no_grad():
        model.shift += rank // 2
    with pytest.raises(pc.TreeMismatchError, match="replicas differ: 'shift'"):
        pc.sync_fsdp(RING, model, mesh["replicate"])


# Without a hook: DTensors in a custom loop ----------------------------------------------------------------------------


@on_ranks(4, over=("replicas", "mesh"))
def test_gradients_of_shards_are_synchronised_after_backward(rank: int, n: int, over: str):
    mesh = build_replica_mesh()
    group, axis = (mesh, "replicate") if over == "mesh" else (mesh["replicate"], None)
    model, reference = build_sharded_net(mesh), compute_reference(torch.float32, 0)
    loss_of(model, batch(0, rank)).backward()
    before = [p.grad for p in model.parameters()]
    pc.sync_grads(pc.chain(pc.bucketize(64), pc.ring_reduce(axis=axis)), model, group=group)
    assert_gradients_close(model, reference, 4 * torch.finfo(torch.float32).eps)
    assert all(p.grad is grad for p, grad in zip(model.parameters(), before, strict=True))
    if over == "mesh":  # clip by the norm over all shards, as torch does for the unsharded model
        limit = float(torch.nn.utils.clip_grad_norm_(reference.parameters(), 0.1)) / 2
        assert limit > 0.1
        for sync in (
            pc.clip_by_global_norm(0.1, axis="shard"),
            pc.chain(pc.ring_reduce(axis="replicate"), pc.clip_by_global_norm(0.1)),
        ):
            loss_of(model := build_sharded_net(mesh), batch(0, rank)).backward()
            pc.sync_grads(pc.ring_reduce(axis="replicate"), model, group=mesh)
            pc.sync_grads(sync, model, group=mesh)
            assert_gradients_close(model, reference, 2e-5)  # torch adds 1e-6 to the norm


@on_ranks(4)
def test_averaging_across_different_shards_raises(rank: int, n: int):
    mesh = build_replica_mesh()
    model = build_sharded_net(mesh)
    loss_of(model, batch(0, rank)).backward()
    for group in (None, mesh["shard"]):
        with pytest.raises(
            pc.PipelineError, match=r"'layers.0.bias' is a DTensor sharded .*group=mesh\[\"replicate\"\]"
        ):
            pc.sync_grads(RING, model, group=group)
    with pytest.raises(pc.PipelineError, match=r"ring_reduce\(axis=\"shard\"\) would average"):
        pc.sync_grads(pc.ring_reduce(axis="shard"), model, group=mesh)
    for sync in (pc.clip_by_global_norm(1.0), pc.chain(RING, pc.clip_by_global_norm(1.0))):
        with pytest.raises(pc.PipelineError, match=r"the norm needs all shards.*axis=\"shard\""):
            pc.sync_grads(sync, model, group=mesh["replicate"])


@on_ranks(4)
def test_gradient_missing_on_one_replica_counts_as_zero(rank: int, n: int):
    mesh = build_replica_mesh()
    model = build_sharded_net(mesh)
    loss_of(model, batch(0, rank)).backward()
    wanted = {name: p.grad.full_tensor() / 2 for name, p in model.named_parameters() if p.grad is not None}
    if rank >= 2:
        model.zero_grad()
    pc.sync_grads(RING, model, group=mesh["replicate"])
    for name, p in model.named_parameters():
        assert (p.grad is None) == (name not in wanted)
        if p.grad is not None:
            halves = gather_objects(wanted[name], mesh["replicate"].get_group())
            assert_identical(p.grad.full_tensor(), halves[0])


@on_ranks(4)
def test_diloco_on_a_sharded_model_matches_the_reference_and_resumes(rank: int, n: int, tmp_path: Path):
    """DiLoCo on FSDP2 replicas takes the correct outer step, and its state can be restored from a checkpoint.

    The expected outer step is computed directly, in float64, from both replicas' full parameters.
    """
    mesh = build_replica_mesh()
    model = build_sharded_net(mesh)
    sync = pc.chain(pc.diloco(2, outer=pc.sgd(0.5)), pc.bucketize(), pc.ring_reduce())
    start, state = {name: p.full_tensor().detach().clone() for name, p in model.named_parameters()}, None
    state = sync.init(model)
    for step in range(2):
        loss_of(model, batch(step, rank)).backward()
        with torch.no_grad():
            for p in model.parameters():
                if p.grad is not None:
                    p -= 0.1 * p.grad
                    p.grad = None
            ended = {name: p.full_tensor().double() for name, p in model.named_parameters()}
            loss_of(model, batch(step, rank))  # an evaluation leaves the root gathered
        state = pc.sync_params(sync, model, state, group=mesh["replicate"])
    for name, p in model.named_parameters():
        ends = gather_objects(ended[name], mesh["replicate"].get_group())
        wanted = start[name] + 0.5 * (sum(ends) / 2 - start[name])
        torch.testing.assert_close(p.full_tensor().double(), wanted, rtol=1e-6, atol=1e-7)

    folder, replicas = tmp_path, mesh["replicate"]  # each rank reloads its own shards
    dcp.save({"sync": pc.consolidate(sync, state, replicas)}, checkpoint_id=folder)
    saved = {"sync": pc.consolidate(sync, sync.init(build_sharded_net(mesh)), replicas)}
    dcp.load(saved, checkpoint_id=folder)
    assert_identical(pc.consolidate(sync, saved["sync"], replicas), saved["sync"])  # saved again before the next step
    again = pc.sync_params(sync, model, saved["sync"], group=replicas)
    assert_identical(again, pc.sync_params(sync, model, state, group=replicas))
    others = gather_objects(saved["sync"])[1 - rank % 2]
    with pytest.raises(
        pc.PipelineError, match=rf"expected the state of shard {rank % 2} of 2 \(shard\), got the state of shard"
    ):
        pc.sync_params(sync, model, others, group=replicas)


PAGE = Path(__file__).parents[2] / "docs" / "meshes.md"


@on_ranks(4)
def test_examples_in_the_mesh_docs_match_single_process_training(rank: int, n: int, tmp_path: Path):
    parts = re.split(r"^###? (.*)\n", PAGE.read_text(), flags=re.MULTILINE)[1:]
    code = {
        title: "\n".join(re.findall(r"^```python\n(.*?)^```$", body, flags=re.MULTILINE | re.DOTALL))
        for title, body in zip(parts[::2], parts[1::2], strict=True)
    }
    blocks = read_blocks(PAGE.with_name("checkpoints.md"), "python")
    (code["Checkpoints"],) = (block.text for block in blocks if "per_rank()" in block.text)
    page: dict[str, Any] = {"torch": torch, "dist": dist, "pc": pc, "init_device_mesh": init_device_mesh}
    page["fully_shard"] = fully_shard

    def run(title: str) -> None:
        source = code[title].replace("(1, 1)", "(2, 2)").replace("dist.destroy_process_group()", "")
        exec(compile(source.replace('"checkpoint"', repr(str(tmp_path))), str(PAGE), "exec"), page)

    def measure_error() -> float:
        return max(
            float((p.full_tensor() - q).detach().abs().max())
            for p, q in zip(page["model"].parameters(), reference.parameters(), strict=True)
        )

    run("Hybrid sharding (HSDP) with FSDP2")
    all_data = gather_objects((page["inputs"], page["targets"]))
    torch.manual_seed(0)
    reference = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1)).double()
    optimizer = torch.optim.SGD(reference.parameters(), lr=0.1)
    inputs, targets = (torch.cat(numbers).double() for numbers in zip(*all_data, strict=True))

    def step_alone(times: int) -> None:
        optimizer.zero_grad()
        (times * nn.functional.mse_loss(reference(inputs), targets)).backward()
        optimizer.step()

    step_alone(1)
    assert measure_error() < 1e-3, measure_error()  # int8's rounding error at a learning rate of 0.1
    run("Accumulation")
    step_alone(2)
    assert measure_error() < 2e-3, measure_error()
    before = page["handle"].state
    run("Checkpoints")
    assert_identical(page["handle"].state, before)
    run("DiLoCo between sharded replicas")
    assert page["handle"].pipeline == pc.recipes.diloco(100), "the page says to save this handle"
    assert measure_error() < 2e-3, measure_error()  # equal replicas do not change


@pytest.mark.parametrize(
    ("pipeline", "message"),
    [
        (pc.gather_avg(), "leaves ranks with different gradients.*average"),
        (pc.clip_by_value(1.0), "leaves ranks with different gradients"),
        (pc.chain(pc.local_sgd(2), pc.ring_reduce()), "works on parameters.*sync_params"),
        (pc.bucketize(), "expected a pipeline, got Bucketize"),
    ],
)
def test_sync_fsdp_rejects_pipelines_that_do_not_equalize_gradients(pipeline: Any, message: str):
    with pytest.raises(pc.PipelineError, match=message):
        pc.sync_fsdp(pipeline, nn.Linear(1, 1), None)  # type: ignore[arg-type]  # checked first


def test_sync_fsdp_rejects_unsharded_models_and_invalid_groups():
    with pytest.raises(TypeError, match=r"Linear is not sharded by FSDP2; call fully_shard\(module, mesh=mesh"):
        pc.sync_fsdp(RING, nn.Linear(1, 1), None)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="group: expected a ProcessGroup"):
        pc.sync_fsdp(RING, nn.Linear(1, 1), "replicate")  # type: ignore[arg-type]


@needs_hash_store
@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning")  # torch's about FSDP1
def test_errors_of_other_adapters_on_fsdp_models_suggest_sync_fsdp(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", LOOPBACK)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        older = FullyShardedDataParallel(nn.Linear(2, 2), device_id=torch.device("cpu"))
        older.register_comm_hook(None, pc.as_ddp_hook(RING))
        with pytest.raises(TypeError, match=r"registered with FullyShardedDataParallel; .*sync_fsdp\(chain"):
            older(torch.ones(1, 2)).sum().backward()
        with pytest.raises(TypeError, match="the older FullyShardedDataParallel is not supported"):
            pc.sync_fsdp(RING, older, dist.group.WORLD)
        with pytest.raises(pc.PipelineError, match=r"'weight' is a DTensor, .*sync_fsdp"):
            pc.overlap(RING, fully_shard(nn.Linear(2, 2)))
    finally:
        dist.destroy_process_group()
