"""Helpers that train one model three ways: in DDP with the comm hook, in plain DDP, and with `sync_grads`.

The hook must match the `sync_grads` loop bitwise, and all three must match the float64 reference in `oracle`.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.support import oracle
from tests.support.gathering import gather_objects
from tests.support.oracle import same_state
from tests.support.tables import Row


def batch(step: int, rank: int, *shape: int, dtype: torch.dtype = torch.float32) -> Tensor:
    """Return a random batch that is seeded by step and rank, and scaled by ``rank + 1``."""
    generator = torch.Generator().manual_seed(1000 * step + rank)
    return torch.randn(shape, generator=generator, dtype=torch.float64).to(dtype) * (rank + 1)


class Crossed(nn.Module):
    """A model whose layers run out of registration order. It has a 0-d parameter, and 380 bytes of gradients."""

    width = 4

    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Linear(6, 3)
        self.scale = nn.Parameter(torch.tensor(1.5))
        self.first = nn.Linear(4, 5)
        self.norm = nn.LayerNorm(6)
        self.middle = nn.Linear(5, 6)

    def forward(self, x: Tensor) -> Tensor:
        return self.last(self.norm(self.middle(torch.tanh(self.first(x))) * self.scale))


class Branches(nn.Module):
    """A model whose `forward` applies only the layers listed in `used`, in that order."""

    width = 4

    def __init__(self, n: int = 5) -> None:
        super().__init__()
        self.branches = nn.ModuleList(nn.Linear(4, 4) for _ in range(n))

    def forward(self, x: Tensor, used: Sequence[int]) -> Tensor:
        for i in used:
            x = torch.tanh(self.branches[i](x))
        return x


def seeded(model: type[nn.Module], *args: Any) -> nn.Module:
    """Construct `model` with a fixed seed, so that its weights are equal on every rank."""
    torch.manual_seed(0)
    return model(*args)


CAP = 100 / 2**20
"""A bucket_cap_mb: three buckets or more in each model."""


# Pipelines and their reference computations -------------------------------------------------------------------------


@dataclass(frozen=True, repr=False)
class momentum(pc.Transform):
    """A transform that reduces the momentum ``m = decay * m + g`` in place of the gradient ``g``."""

    decay: float = 0.5
    stateful = True

    def init(self, inner: pc.Pipeline, params: Any) -> Any:
        return {"m": {path: torch.zeros_like(p) for path, p in params.items()}, "inner": inner.begin(params)}

    async def update(self, inner: pc.Pipeline, tree: Any, state: Any, comm: pc.Comm) -> Any:
        m = {path: self.decay * state["m"][path] + g for path, g in tree.items()}
        out, inner_state = await inner.apply(m, state["inner"], comm)
        return out, {"m": {**state["m"], **m}, "inner": inner_state}


def twice(n: int) -> int:
    return 2


MEAN = (oracle.mean(),)
# The ring's rounding depends on which leaves share a bucket, so it reveals a call on an incomplete tree.
RING = Row(pc.chain(pc.bucketize(256), pc.ring_reduce()), MEAN)
# This result is bitwise independent of bucketing, including DDP's.
LEAFWISE = Row(
    pc.chain(pc.scale(2.0), pc.bucketize(256), pc.compress("bf16"), pc.all_to_all_avg(), pc.scale(0.5)),
    (oracle.scaled(2.0), oracle.mean(torch.bfloat16, twice), oracle.scaled(0.5)),
)
CLIPPED = Row(
    pc.chain(pc.bucketize(256), pc.ring_reduce(), pc.clip_by_global_norm(0.5)), (oracle.mean(), oracle.clipped(0.5))
)
CLIPPED_FIRST = Row(
    pc.chain(pc.clip_by_global_norm(0.5), pc.bucketize(256), pc.ring_reduce()), (oracle.clipped(0.5), oracle.mean())
)
MOMENTUM = Row(pc.chain(momentum(), pc.bucketize(256), pc.ring_reduce()), ())
RESIDUALS = Row(pc.chain(pc.error_feedback(), pc.bucketize(256), pc.compress("int8"), pc.ring_reduce()), ())
FADING = pc.error_feedback(0.9, mix=0.5, keep=0.2, store="int8")
FADES = Row(pc.chain(FADING, pc.bucketize(256), pc.compress("int4"), pc.all_to_all_avg()), ())
DEMO = Row(
    pc.chain(
        pc.error_feedback(0.999),
        pc.tiles(4, basis="dct"),
        pc.compress(pc.codecs.topk(0.25, chunk=16)),
        pc.senders_avg(),
    ),
    (),
)
DION = Row(pc.chain(pc.error_feedback(keep=0.9), pc.low_rank(1, update="orthonormal"), pc.all_to_all_avg()), ())
LOW_RANK = Row(pc.chain(pc.error_feedback(), pc.low_rank(1), pc.bucketize(64), pc.ring_reduce()), ())
STATEFUL = {
    "momentum": MOMENTUM,
    "residuals": RESIDUALS,
    "low rank": LOW_RANK,
    "fades": FADES,
    "dion": DION,
    "demo": DEMO,
}
ROWS = {"ring": RING, "clipped": CLIPPED, "clipped first": CLIPPED_FIRST, "momentum": MOMENTUM}


# One model, three ways ----------------------------------------------------------------------------------------------

Grads = dict[str, "Tensor | None"]
Run = Callable[[nn.Module], Any]


def gradients(params: nn.Module | Mapping[str, Tensor]) -> Grads:
    """Return copies of the gradients, keyed by parameter name."""
    named = dict(params.named_parameters()) if isinstance(params, nn.Module) else params
    return {name: None if p.grad is None else p.grad.detach().clone() for name, p in named.items()}


def same(got: Mapping[str, Any], wanted: Mapping[str, Any], what: str) -> None:
    """Assert that two dicts have the same keys and bitwise identical tensors."""
    assert got.keys() == wanted.keys(), f"{what}: {list(got)}, expected {list(wanted)}"
    for name, leaf in got.items():
        assert oracle.same_bits(leaf, wanted[name]), f"{what}, {name!r}: got {leaf}, expected {wanted[name]}"


def right(got: Grads, row: Row, raw: Grads, what: str, group: dist.ProcessGroup | None = None, slack: int = 1) -> None:
    """Assert that the synchronized gradients `got` match the float64 reference of the test case `row`.

    The reference is computed from all ranks' local gradients `raw`. A gradient that is missing on some ranks counts as
    zeros. `slack` multiplies the tolerance.
    """
    assert_within(got, compute_expected(row, raw, group), what, slack)


def compute_expected(row: Row, raw: Grads, group: dist.ProcessGroup | None) -> dict[str, Any]:
    """Return this rank's float64 reference values and error bounds, keyed by parameter name."""
    all_grads = gather_objects(raw, group)
    filled = {name: next((torch.zeros_like(g[name]) for g in all_grads if g[name] is not None), None) for name in raw}
    trees = [{name: filled[name] if leaf is None else leaf for name, leaf in tree.items()} for tree in all_grads]
    expected = oracle.expected(row.steps, trees)[dist.get_rank(group)]
    return dict(zip(sorted(raw), expected, strict=True))  # optree sorts keys


def assert_within(got: Grads, expected: Mapping[str, Any], what: str, slack: int = 1) -> None:
    for name, leaf in expected.items():
        assert (got[name] is None) == (leaf is None), f"{what}, {name!r}: {got[name]}, expected {leaf}"
        if leaf is not None:
            complaint = oracle.complaint(got[name], dataclasses.replace(leaf, bound=leaf.bound * slack))
            assert complaint is None, f"{what}, {name!r}: {complaint}"


class Trio:
    """Three copies of a model for comparison: in DDP with the comm hook, in plain DDP, and with `sync_grads`."""

    def __init__(
        self,
        model: nn.Module,
        row: Row,
        *,
        given: str = "ddp",
        cap: float = CAP,
        ignored: Sequence[str] = (),
        group: dist.ProcessGroup | None = None,
        watch: bool = False,
        **options: Any,
    ) -> None:
        options = {"bucket_cap_mb": cap, "process_group": group, **options}
        self.row, self.group, self.ignored = row, group, set(ignored)
        self.loop = copy.deepcopy(model)
        self.plain = DistributedDataParallel(copy.deepcopy(model), **options) if row.steps == MEAN else None
        self.ddp = DistributedDataParallel(model, **options)
        module = {"ddp": self.ddp, "module": model, "nothing": None}[given]
        self.hook = pc.as_ddp_hook(row.pipeline, module, group=None if given == "ddp" else group)
        self.calls: list[tuple[int, bool, int]] = []
        self.ddp.register_comm_hook(None, self.make_recording_hook() if watch else self.hook)
        self.state: Any = None
        self.steps = 0

    def make_recording_hook(self) -> Callable[..., Any]:
        """Return a wrapper of the hook that records each bucket's index, `is_last` and number of parameters."""

        def noting(state: object, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
            self.calls.append((bucket.index(), bucket.is_last(), len(bucket.parameters())))
            return self.hook(state, bucket)

        # DDP rejects string annotations.
        noting.__annotations__ = {"bucket": dist.GradBucket, "return": torch.futures.Future[Tensor]}
        return noting

    @property
    def models(self) -> tuple[nn.Module, ...]:
        return tuple(model for model in (self.ddp, self.plain, self.loop) if model is not None)

    @property
    def params(self) -> dict[str, Tensor]:
        """The synchronized parameters of the model copy that uses `sync_grads`."""
        return {name: p for name, p in self.loop.named_parameters() if name not in self.ignored}

    def step(self, run: Run, *, to_none: bool = True, zero: bool = True) -> None:
        """Compute gradients by calling `run` on each model copy, compare them, and take an SGD step."""
        for model in self.models:
            if zero:
                model.zero_grad(set_to_none=to_none)
            run(model)
        self.compare()
        self.descend()

    def compare(self) -> None:
        """Run `sync_grads`, and check the hook's gradients against it, the float64 reference and plain DDP."""
        what = f"step {self.steps}"
        raw = gradients(self.params)
        self.state = pc.sync_grads(self.row.pipeline, self.params, self.state, group=self.group)
        hooked = gradients(self.ddp.module)
        same(hooked, gradients(self.loop), f"{what}, hook and loop")
        if self.row.steps:
            expected = compute_expected(self.row, raw, self.group)
            assert_within(hooked, expected, f"{what}, hook and oracle")
        if self.plain is not None:  # it divides first
            assert_within(gradients(self.plain.module), expected, f"{what}, plain DDP and oracle", slack=4)
        same_state(self.hook.state, self.state, f"{what}, state")
        self.steps += 1

    def descend(self) -> None:
        """Update the weights of all three model copies by one SGD step.

        The comm-hook and `sync_grads` models use their own gradients. The plain DDP model copies the comm-hook model's
        new weights.
        """
        with torch.no_grad():
            for model in (self.ddp.module, self.loop):
                for p in model.parameters():
                    if p.grad is not None:
                        p -= 0.1 * p.grad
            if self.plain is not None:
                for p, q in zip(self.plain.module.parameters(), self.ddp.module.parameters(), strict=True):
                    p.copy_(q)


def squares(x: Tensor, *args: Any) -> Run:
    """Return a function that runs a model on `x`, and backpropagates the sum of its squared outputs."""
    return lambda model: model(x, *args).pow(2).sum().backward()


MODES: dict[str, dict[str, Any]] = {
    "plain": {},
    "view": {"gradient_as_bucket_view": True},
    "find unused": {"find_unused_parameters": True},
    "find unused, view": {"find_unused_parameters": True, "gradient_as_bucket_view": True},
    "static": {"static_graph": True},
    "static, view": {"static_graph": True, "gradient_as_bucket_view": True},
    "batched copy": {"batched_grad_copy": True},
    "list of caps": {"bucket_cap_mb": None, "bucket_cap_mb_list": [CAP, 2 * CAP]},
    "skip unused": {"find_unused_parameters": True, "skip_all_reduce_unused_params": True},
}
if "batched_grad_copy" not in inspect.signature(DistributedDataParallel).parameters:  # torch 2.11
    del MODES["batched copy"]
if "lazy_bucket_allocation" in inspect.signature(DistributedDataParallel).parameters:
    MODES["lazy buckets"] = {"lazy_bucket_allocation": True}


# Fault injection ------------------------------------------------------------------------------------------------------


class Boom(Exception):  # noqa: N818
    """The exception that tests raise to inject a failure."""


FUSE: dict[str, int] = {}
"""Set ``{"left": k}`` to make the k-th following call of `fused` raise."""


def fused(value: Any) -> Any:
    if "left" in FUSE:
        FUSE["left"] -= 1
        if FUSE["left"] == 0:
            FUSE.clear()
            raise Boom("the fuse blew")
    return value


@dataclass(frozen=True, repr=False)
class averaging(pc.Pipeline):
    """A stub pipeline that declares that it works on parameters instead of gradients."""

    works_on = "parameters"
    consensus = True
    communicates = True
