"""Tests of `as_ddp_hook` on real ranks, across DDP's modes and kinds of parameters."""

from __future__ import annotations

import contextlib
import copy
import itertools
import warnings
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import ptcollect as pc
from tests.support import oracle
from tests.support.ddp_and_loop import (
    CAP,
    CLIPPED,
    CLIPPED_FIRST,
    LEAFWISE,
    MEAN,
    MODES,
    MOMENTUM,
    RESIDUALS,
    RING,
    ROWS,
    Branches,
    Crossed,
    Trio,
    batch,
    gradients,
    same,
    seeded,
    squares,
)
from tests.support.ranks import in_turn, on_ranks
from tests.support.tables import PIPELINES, Row

# Every way in which DDP delivers gradients --------------------------------------------------------------------------


@on_ranks(view=in_turn([False, True]), given=("ddp", "module", "nothing"))
def test_hook_results_reach_the_gradients_in_every_iteration(rank: int, n: int, view: bool, given: str):
    # The tensor that a hook made was lost after the first iteration: pytorch#43307.
    row = LEAFWISE if given == "nothing" else RING
    trio = Trio(seeded(Crossed), row, given=given, watch=True, gradient_as_bucket_view=view)
    for step in range(3):
        trio.calls.clear()
        trio.step(squares(batch(step, rank, 3, 4)), to_none=step % 2 == 0)
        assert len(trio.calls) >= 3 if step else trio.calls == [(0, True, 9)], f"step {step}: {trio.calls}"


@on_ranks(mode=MODES, row=in_turn(["ring", "clipped", "momentum"]))
def test_hook_matches_sync_grads_in_every_ddp_mode(rank: int, n: int, mode: str, row: str):
    trio = Trio(seeded(Crossed), ROWS[row], **MODES[mode])
    for step in range(3):
        trio.step(squares(batch(step, rank, 3, 4)), to_none=step != 1)


UNUSED = {
    "leafwise": LEAFWISE,
    "clipped": Row(
        pc.chain(pc.bucketize(256), pc.all_to_all_avg(), pc.clip_by_global_norm(0.5)),
        (oracle.mean(), oracle.clipped(0.5)),
    ),
    "clipped first": Row(
        pc.chain(pc.clip_by_global_norm(0.5), pc.bucketize(256), pc.all_to_all_avg()),
        (oracle.clipped(0.5), oracle.mean()),
    ),
    "ring": RING,
    "residuals": RESIDUALS,
}


@on_ranks(mode=("find unused", "static", "skip unused"))
def test_ddp_delivers_the_expected_buckets_in_each_mode(rank: int, n: int, mode: str):
    # The other tests assume this behavior. `is_last` is unreliable: pytorch#63210.
    trio = Trio(seeded(Branches), UNUSED["clipped"], watch=True, cap=80 / 2**20, **MODES[mode])
    counts = []
    for step in range(4):
        trio.calls.clear()
        trio.step(squares(batch(step, rank, 3, 4), (1, 3)))
        counts.append(len(trio.calls))
        if mode == "skip unused":
            assert not any(last for _, last, _ in trio.calls), f"step {step}: {trio.calls}"
            assert all(index > 0 for index, _, _ in trio.calls), f"step {step}: {trio.calls}"
    assert counts == {"find unused": [5, 5, 5, 5], "static": [1, 1, 5, 5], "skip unused": [2, 2, 2, 2]}[mode], counts


@on_ranks()
def test_hook_supports_two_forward_passes_before_one_backward(rank: int, n: int):
    trio = Trio(seeded(Crossed), CLIPPED, static_graph=True)
    for step in range(4):
        x, y = batch(step, rank, 3, 4), batch(step + 50, rank, 3, 4)
        trio.step(lambda model, x=x, y=y: (model(x).pow(2).sum() + model(y).sum()).backward())


@on_ranks(view=(False, True))
def test_gradients_accumulated_under_no_sync_are_reduced_once(rank: int, n: int, view: bool):
    # pytorch#69031
    trio = Trio(seeded(Crossed), CLIPPED, watch=True, gradient_as_bucket_view=view)
    for step in range(3):
        trio.calls.clear()

        def run(model: nn.Module, step: int = step) -> None:
            with model.no_sync() if isinstance(model, DistributedDataParallel) else contextlib.nullcontext():
                for part in range(2):
                    squares(batch(10 * step + part, rank, 3, 4))(model)
                assert not trio.calls, f"step {step}: the hook was called in no_sync: {trio.calls}"
            if model is not trio.ddp:
                trio.calls.clear()
            squares(batch(10 * step + 2, rank, 3, 4))(model)
            if model is trio.ddp:
                assert sum(count for *_, count in trio.calls) == 9, f"step {step}: {trio.calls}"
                trio.calls.clear()

        trio.step(run)


# Parameters of every kind -------------------------------------------------------------------------------------------


class Products(nn.Module):
    """A model that multiplies each parameter by its own input, and concatenates the results."""

    def __init__(self, *params: Tensor) -> None:
        super().__init__()
        self.params = nn.ParameterList(nn.Parameter(p) for p in params)

    def forward(self, inputs: Sequence[Tensor]) -> Tensor:
        products = [p * x for p, x in zip(self.params, inputs, strict=True)]
        flat = [torch.view_as_real(y).flatten() if y.is_complex() else y.flatten() for y in products]
        return torch.cat([y.double() for y in flat])

    def inputs(self, step: int, rank: int) -> list[Tensor]:
        reals = [batch(step + 10 * i, rank, *p.shape, 2, dtype=torch.float64) for i, p in enumerate(self.params)]
        return [
            (torch.view_as_complex(x) if p.is_complex() else x[..., 0]).to(p.dtype)
            for p, x in zip(self.params, reals, strict=True)
        ]


def products(*params: Tensor) -> Products:
    return Products(*params)


def make_values(*shape: int, dtype: torch.dtype = torch.float32) -> Tensor:
    """Return random parameter values that are the same on every rank."""
    return batch(7, 0, *shape, dtype=dtype)


def train(rank: int, model: Products, row: Row, steps: int = 4, **options: Any) -> Trio:
    trio = Trio(model, row, **options)
    for step in range(steps):
        trio.step(squares(model.inputs(step, rank)))
    return trio


GIVEN = {"ddp": RING, "nothing": LEAFWISE}


@on_ranks(mode=("plain", "view", "static"), given=in_turn(GIVEN))
def test_hook_supports_parameters_of_mixed_dtypes(rank: int, n: int, mode: str, given: str):
    dtypes = (torch.float32, torch.float64, torch.bfloat16, torch.float16)
    model = products(*(make_values(size, dtype=dtype) for size in (5, 30) for dtype in dtypes))
    trio = train(rank, model, GIVEN[given], given=given, watch=True, **MODES[mode])
    first = trio.calls[:4]
    assert sum(count for *_, count in first) == 8, f"{trio.calls}"
    if mode == "static":  # pytorch#63210
        assert not any(last for _, last, _ in first), f"{first}"


@on_ranks(view=in_turn([False, True]), given=GIVEN)
def test_hook_supports_complex_parameters(rank: int, n: int, view: bool, given: str):
    # pytorch#158753, #74039; torch's own views of a bucket of complex gradients are wrong from the second on.
    def pairs(*shape: int) -> Tensor:
        return torch.view_as_complex(make_values(*shape, 2))

    model = products(pairs(3, 2), pairs(4), pairs(), pairs(2, 5).T, pairs(7).to(torch.complex128), make_values(6))
    trio = train(rank, model, GIVEN[given], given=given, gradient_as_bucket_view=view)
    assert trio.loop.params[1].grad.imag.abs().min() > 0


@on_ranks(2)
def test_hook_supports_scalar_parameters(rank: int, n: int):
    # torch's PowerSGD hook ends with an IndexError.
    for row in PIPELINES[::3]:
        if row.pipeline.consensus and row.ranks <= n and not row.mesh:
            train(rank, products(make_values(), make_values(3)), row, steps=2)
    for row in (CLIPPED_FIRST, MOMENTUM):
        train(rank, products(make_values()), row, steps=2)
    train(rank, products(make_values()), LEAFWISE, steps=2, given="nothing")


@on_ranks(4)
def test_hook_on_a_device_mesh_matches_the_simulation(rank: int, n: int):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "local"))
    dense = pc.chain(pc.bucketize(64), pc.shard("local"), pc.all_to_all_avg(axis="node"))
    int8 = pc.chain(
        pc.error_feedback(), pc.bucketize(64), pc.shard("local"), pc.compress("int8"), pc.ring_reduce(axis="node")
    )
    for pipeline in (dense, int8):
        model = products(make_values(3, 4), make_values(7), make_values())
        ddp = DistributedDataParallel(copy.deepcopy(model), bucket_cap_mb=CAP)
        hook = pc.as_ddp_hook(pipeline, ddp, group=mesh)
        ddp.register_comm_hook(None, hook)
        states = None
        for step in range(3):
            trees = []
            for each in range(n):
                local_model = copy.deepcopy(model)
                squares(local_model.inputs(step, each))(local_model)
                trees.append({name: p.grad for name, p in local_model.named_parameters()})
            ddp.zero_grad()
            squares(model.inputs(step, rank))(ddp)
            want = pc.simulate(pipeline, trees, states, axes={"node": 2, "local": 2})
            states = want.states if pipeline.stateful else None
            for name, p in ddp.module.named_parameters():
                assert torch.equal(p.grad, want.trees[rank][name]), f"{pipeline!r}, step {step}: {name}"


SEEN: list[dict[str, Tensor | None]] = []


def record_inputs(tree: Any) -> Any:
    SEEN.append({name: None if leaf is None else leaf.clone() for name, leaf in tree.items()})
    return tree


@on_ranks(given=GIVEN)
def test_hook_supports_empty_parameters(rank: int, n: int, given: str):
    train(rank, products(make_values(0, 3), make_values(4), make_values(0)), GIVEN[given], given=given)


STRIDED = {
    "leafwise": LEAFWISE,
    "clipped": CLIPPED,
    "momentum": MOMENTUM,
    "seen": Row(pc.chain(pc.stateless(record_inputs), pc.bucketize(256), pc.all_to_all_avg()), MEAN),
}


@on_ranks(row=STRIDED)
def test_hook_supports_noncontiguous_parameters(rank: int, n: int, row: str):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Conv2d(2, 3, 2), nn.Tanh(), nn.Conv2d(3, 2, 2), nn.Flatten(), nn.Linear(8, 3))
    net = net.to(memory_format=torch.channels_last)
    net[4].weight = nn.Parameter(torch.randn(8, 3).T)
    assert not net[0].weight.is_contiguous()
    assert not net[4].weight.is_contiguous()
    for view in (False, True):
        given = "nothing" if row == "leafwise" else "ddp"
        trio = Trio(copy.deepcopy(net), STRIDED[row], given=given, gradient_as_bucket_view=view)
        for step in range(3):
            SEEN.clear()
            trio.step(squares(batch(step, rank, 2, 2, 4, 4)))
            if SEEN:
                same(SEEN[0], SEEN[1], f"step {step}, what the pipeline sees in the hook and in the loop")


class Odd(nn.Module):
    """A model with a frozen layer, a parameter that DDP ignores, and a tied weight."""

    width = 4

    def __init__(self) -> None:
        super().__init__()
        self.own = nn.Linear(4, 4)
        self.frozen = nn.Linear(4, 4).requires_grad_(False)
        self.tied = nn.Linear(4, 4)
        self.tied.weight = self.own.weight
        self._ddp_params_and_buffers_to_ignore = ["own.bias"]

    def forward(self, x: Tensor) -> Tensor:
        return self.tied(torch.tanh(self.frozen(torch.tanh(self.own(x)))))


@on_ranks(given=("ddp", "module"), row=in_turn(["clipped", "momentum"]))
def test_hook_skips_frozen_and_ignored_parameters_and_reduces_tied_ones_once(rank: int, n: int, given: str, row: str):
    trio = Trio(seeded(Odd), ROWS[row], given=given, ignored=["own.bias"], watch=True)
    for step in range(4):
        trio.calls.clear()
        trio.step(squares(batch(step, rank, 3, 4)))
        assert sum(count for *_, count in trio.calls) == 2, f"step {step}: {trio.calls}"


# Parameters that are not used ---------------------------------------------------------------------------------------


@on_ranks(view=in_turn([False, True]), row=UNUSED)
def test_parameter_used_on_one_rank_gets_a_gradient_on_all_ranks(rank: int, n: int, view: bool, row: str):
    # The other ranks contribute zeros, and all ranks get the mean: pytorch#28294, #151503.
    trio = Trio(seeded(Branches, n + 2), UNUSED[row], find_unused_parameters=True, gradient_as_bucket_view=view)
    for step in range(4):
        trio.step(squares(batch(step, rank, 3, 4), [0, 1 + (rank + step) % n]))  # no rank uses the last branch
        unused = trio.ddp.module.branches[n + 1]
        assert unused.weight.grad is None
        assert unused.bias.grad is None
        assert trio.ddp.module.branches[1].weight.grad is not None


@on_ranks(given=in_turn(["ddp", "module"]), mode=("find unused", "static"))
def test_error_feedback_conserves_gradients_with_alternating_heads(rank: int, n: int, given: str, mode: str):
    # DDP discarded the residual that error feedback sent for an unused parameter: Lightning#20866.
    sparse = Row(pc.chain(pc.error_feedback(), pc.compress(pc.codecs.topk(0.1)), pc.ring_reduce()), ())
    trio = Trio(seeded(Branches), sparse, given=given, **MODES[mode])
    unapplied: dict[str, Tensor] = {}
    for step in range(8):
        head = 1 + (step % 2 if mode == "find unused" else 0)
        for model in trio.models:
            model.zero_grad()
            squares(batch(step, rank, 3, 4), [0, head])(model)
        for name, p in trio.loop.named_parameters():
            if p.grad is not None:
                unapplied[name] = unapplied.get(name, torch.zeros(())) + p.grad.double()
        trio.compare()
        for name, p in trio.ddp.module.named_parameters():
            if p.grad is not None:
                unapplied[name] = unapplied[name] - p.grad.double()
        trio.descend()
    dropped = 0.0
    for name, rest in unapplied.items():
        residual = trio.hook.state["error_feedback"]["residual"][name].double()
        dist.all_reduce(rest)
        dist.all_reduce(residual)
        dropped = max(dropped, float(rest.abs().max()))
        assert float((rest - residual).abs().max()) < 1e-5, f"{name}: {rest} is not accounted for by {residual}"
    assert dropped > 1e-3, "nothing was owed, so this test sees nothing"


@on_ranks(mode=("find unused", "find unused, view", "skip unused", "static"), given=GIVEN)
def test_parameter_unused_on_all_ranks_keeps_its_gradient(rank: int, n: int, mode: str, given: str):
    model = seeded(Branches)
    plain = DistributedDataParallel(copy.deepcopy(model), bucket_cap_mb=CAP, **MODES[mode])
    ddp = DistributedDataParallel(model, bucket_cap_mb=CAP, **MODES[mode])
    ddp.register_comm_hook(None, pc.as_ddp_hook(GIVEN[given].pipeline, ddp if given == "ddp" else None))
    for step, each in itertools.product(range(3), (plain, ddp)):
        # Where gradients are views of buckets DDP reduces an old gradient again; a hook with names does not.
        is_reduced_again = mode == "find unused, view" and (each is plain or given == "nothing")
        old = 7.0 + ((n - 1) / 2 if is_reduced_again else rank)
        each.zero_grad()
        unused_weight = each.module.branches[2].weight
        unused_weight.grad = torch.full((4, 4), 7.0 + rank) if step % 2 else None
        squares(batch(step, rank, 3, 4), (1, 3))(each)
        for name, p in each.module.named_parameters():
            message = f"step {step}, {name!r} of {'the hook' if each is ddp else 'plain DDP'}: {p.grad}"
            if p is unused_weight and step % 2:
                assert p.grad is not None, message
                assert bool((p.grad == old).all()), message
            else:
                assert (p.grad is not None) == name.startswith(("branches.1.", "branches.3.")), message


# Autograd edge cases ------------------------------------------------------------------------------------------------


class Recomputed(nn.Module):
    """A model whose middle layers use activation checkpointing; if reentrant, each has a nested backward pass."""

    width = 4

    def __init__(self, reentrant: bool) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(5))
        self.reentrant = reentrant

    def forward(self, x: Tensor) -> Tensor:
        first, *middle, last = self.layers
        x = first(x)
        for layer in middle:
            x = torch.tanh(checkpoint(layer, x, use_reentrant=self.reentrant))
        return last(x)


@on_ranks(reentrant=(False, True), mode=("plain", "static"), row=in_turn(["clipped", "momentum", "ring"]))
def test_hook_supports_activation_checkpointing(rank: int, n: int, reentrant: bool, mode: str, row: str):
    trio = Trio(seeded(Recomputed, reentrant), ROWS[row], watch=True, **MODES[mode])
    for step in range(4):
        trio.calls.clear()
        trio.step(squares(batch(step, rank, 3, 4)))
    assert len(trio.calls) >= 3, f"{trio.calls}"


@on_ranks(given=GIVEN)
def test_hook_supports_backward_with_create_graph(rank: int, n: int, given: str):
    # pytorch#63812. In torch 2.13 plain DDP itself fails if a bucket has two parameters, so each has its own here.
    model = products(make_values(3), make_values(), make_values(2, 2), torch.view_as_complex(make_values(3, 2)))
    trio = Trio(
        model, GIVEN[given], given=given, watch=True, cap=1 / 2**20, find_unused_parameters=True, ignored=["nothing"]
    )
    for step in range(3):
        trio.calls.clear()
        x = model.inputs(step, rank)

        def run(each: nn.Module, x: list[Tensor] = x) -> None:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", message=r"Using backward\(\) with create_graph=True")
                each(x).pow(3).sum().backward(create_graph=True)

        trio.step(run)
        assert len(trio.calls) == 4, f"{trio.calls}"
        for each in trio.models:
            each.zero_grad()  # else a reference cycle


# Pipeline inputs and outputs ----------------------------------------------------------------------------------------


@on_ranks(mode=("plain", "static", "find unused", "skip unused"))
def test_the_pipeline_gets_raw_local_gradients_once(rank: int, n: int, mode: str):
    # DDP divides by the world size before a hook of its own sees them: pytorch#42399.
    pipeline = pc.chain(pc.stateless(record_inputs), pc.bucketize(256), pc.ring_reduce())
    trio = Trio(seeded(Branches), Row(pipeline, MEAN), cap=80 / 2**20, **MODES[mode])
    for step in range(3):
        SEEN.clear()
        for model in trio.models:
            model.zero_grad()
            squares(batch(step, rank, 3, 4), (1, 2) if mode == "skip unused" else range(5))(model)
        assert len(SEEN) == 1, f"step {step}: the pipeline ran {len(SEEN)} times"
        same(SEEN[0], gradients(trio.loop), f"step {step}")
        trio.compare()
        trio.descend()


PLACES: list[int] = []


@pc.reducer
async def placed(x: Tensor, comm: pc.Comm) -> Tensor:
    """Average `x` with a ring, and record its memory address in `PLACES`."""
    PLACES.append(x.data_ptr())
    return await pc.ring_reduce.function(x, comm)


@on_ranks(2, given=("ddp", "nothing"))
def test_ddp_buckets_are_reduced_in_place(rank: int, n: int, given: str):
    # Copying a large bucket out and back takes a seventh of a step.
    ddp, buffers = DistributedDataParallel(seeded(Crossed)), []
    hook = pc.as_ddp_hook(placed(), ddp if given == "ddp" else None)

    def record_address(state, bucket):  # DDP rejects string annotations
        buffers.append(bucket.buffer().data_ptr())
        return hook(state, bucket)

    ddp.register_comm_hook(None, record_address)
    PLACES.clear()
    squares(batch(0, rank, 3, 4))(ddp)
    assert len(buffers) == 1
    assert min(PLACES) == buffers[0]
    assert max(PLACES) < buffers[0] + 400, "elsewhere than in the bucket of 380 bytes"


@on_ranks(given=GIVEN)
def test_half_precision_neither_overflows_nor_underflows(rank: int, n: int, given: str):
    # Summed and then divided 4e4 overflows, divided and then summed 1e-7 becomes zero: pytorch#57410, #78774.
    numbers = torch.tensor([4e4, 1e-7, 6e-8, -6.5e4, 1.0])
    plain = pc.chain(pc.bucketize(256), pc.ring_reduce())
    half = pc.chain(pc.bucketize(256), pc.compress("fp16"), pc.all_to_all_avg())
    for pipeline, dtype in ((plain, torch.float16), (half, torch.float16), (half, torch.float32)):
        model = products(torch.ones(5, dtype=dtype))
        ddp = DistributedDataParallel(model)
        ddp.register_comm_hook(None, pc.as_ddp_hook(pipeline, ddp if given == "ddp" else None))
        for _ in range(2):
            ddp.zero_grad()
            ddp([numbers.to(dtype)]).sum().backward()
            expected = numbers.half().to(dtype)
            got = model.params[0].grad
            assert torch.equal(got, expected), f"{pipeline!r}, {dtype}: {got}, expected {expected}"


@on_ranks()
def test_momentum_stage_matches_its_formula(rank: int, n: int):
    trio = Trio(seeded(Crossed), MOMENTUM, gradient_as_bucket_view=True)
    momenta: dict[str, Tensor] = {}
    for step in range(5):
        for model in trio.models:
            model.zero_grad()
            squares(batch(step, rank, 3, 4))(model)
        grads_by_rank: list[Any] = [None] * n
        dist.all_gather_object(grads_by_rank, gradients(trio.loop))
        trio.compare()
        trio.descend()
        for name, p in trio.ddp.module.named_parameters():
            mean = torch.stack([grads[name].double() for grads in grads_by_rank]).mean(0)
            momenta[name] = 0.5 * momenta.get(name, torch.zeros_like(mean)) + mean
            largest = max(float(grads[name].abs().max()) for grads in grads_by_rank)
            error = float((p.grad - momenta[name]).abs().max())
            assert error <= 20 * n * oracle.eps(torch.float32) * largest, f"step {step}, {name!r} is off by {error}"


@on_ranks(4, given=("ddp", "module"))
def test_hook_supports_ddp_on_a_subgroup(rank: int, n: int, given: str):
    groups = [dist.new_group([0, 2]), dist.new_group([1, 3])]
    trio = Trio(seeded(Crossed), CLIPPED, given=given, group=groups[rank % 2])
    for step in range(3):
        trio.step(squares(batch(step, rank, 3, 4)))


@on_ranks(
    2,
    case=(
        ("delayed", "plain"),
        ("delayed", "find unused"),
        ("delayed", "static"),
        ("of the parent", "plain"),
        ("of the parent", "find unused"),
    ),
    row=in_turn(["ring", "momentum"]),
)
def test_hook_skips_parameters_that_ddp_does_not_manage(rank: int, n: int, case: tuple[str, str], row: str):
    # The hook never sees them: those of delay_all_reduce_named_params, and a module that contains the one in DDP.
    model = seeded(Branches)
    parent = nn.ModuleList([model, nn.Linear(2, 2)])
    extra, mode = case
    options: dict[str, Any] = {}
    if extra == "delayed":
        options["delay_all_reduce_named_params"] = [("branches.0.bias", model.branches[0].bias)]
        options["param_to_hook_all_reduce"] = model.branches[0].weight
    cap = 1 if torch.__version__ < "2.12" else CAP  # with "delayed", older releases need whole megabytes
    loop = copy.deepcopy(model)
    ddp = DistributedDataParallel(model, bucket_cap_mb=cap, **options, **MODES[mode])
    ddp.register_comm_hook(None, pc.as_ddp_hook(ROWS[row].pipeline, ddp if extra == "delayed" else parent))
    params = dict(loop.named_parameters())
    if extra == "delayed":
        del params["branches.0.bias"]
    state: Any = None
    for step in range(4):
        for each in (ddp, loop):
            each.zero_grad()
            squares(batch(step, rank, 3, 4), range(5))(each)
        state = pc.sync_grads(ROWS[row].pipeline, params, state)
        hooked = gradients(model)
        same({name: hooked[name] for name in params}, gradients(params), f"step {step}")


@on_ranks(4)
def test_hook_uses_the_process_group_of_a_compiled_ddp_module(rank: int, n: int):
    half = [dist.new_group([0, 1]), dist.new_group([2, 3])][rank // 2]
    ddp = DistributedDataParallel(nn.Linear(2, 1, bias=False), process_group=half)
    hook = pc.as_ddp_hook(RING.pipeline, torch.compile(ddp, backend="eager"))  # type: ignore[arg-type]
    ddp.register_comm_hook(None, hook)
    (ddp(torch.ones(1, 2)) * 10.0**rank).sum().backward()
    assert ddp.module.weight.grad.tolist() == [[5.5, 5.5] if rank < 2 else [550.0, 550.0]]
