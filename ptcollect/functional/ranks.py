"""Virtual ranks as user code sees them: their numbers, and random draws that real ranks would share."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from ptcollect.codecs.codec import KeyGenerator
from ptcollect.comm.context import Axis
from ptcollect.errors import PipelineError
from ptcollect.leaves.traced import is_batched, may_have_derivative, split_tensors
from ptcollect.torch_internals.func import PlainSubclass, list_batch_levels, list_layers, suspend_transforms


class VirtualRanks(NamedTuple):
    """The ranks of the `vmap` that is running."""

    rank: Tensor
    """Batched: each virtual rank sees its own number."""
    sizes: Mapping[Any, int]
    """Mesh dim -> its size; ``{None: n}`` without a mesh."""

    def locate_rank(self) -> dict[str | None, Axis]:
        """Return a virtual rank's place on each axis, as batched tensors."""
        axes: dict[str | None, Axis] = {}
        rest = self.rank
        for name, size in reversed(list(self.sizes.items())):
            axes, rest = {name: Axis(_mark_as_rank(rest % size), size), **axes}, rest // size
        return axes


active_ranks: ContextVar[VirtualRanks | None] = ContextVar("virtual ranks", default=None)


def differs_by_rank(x: Tensor, rank: Tensor) -> bool:
    """Return whether the vmap that batches `rank` batches `x` too."""
    return list_batch_levels(rank) <= list_batch_levels(x)


def copy_to_ranks(x: Tensor, rank: Tensor) -> Tensor:
    """Batch a floating tensor that all ranks share, so that each can write its own values to what it computes of it."""
    if differs_by_rank(x, rank) or not (x.is_floating_point() or x.is_complex()):
        return x
    return torch.where(rank.to(x.device) >= 0, x, x)


class _RankNumber(PlainSubclass):
    """An integer that differs by rank. A plain tensor would be in no set or dict, without an error."""

    def __hash__(self) -> NoReturn:
        raise PipelineError("under pc.vmap the rank is a tensor, and cannot be looked up")


def _mark_as_rank(number: Tensor) -> Any:
    number.__class__ = _RankNumber
    return number


class AsOnRealRanks(TorchFunctionMode):
    """Gives all virtual ranks the same draws from a generator of the class `shared`, which has one seed for all.

    `torch.vmap` would draw other numbers for each. Integers that are computed from the rank stay marked as such.
    """

    def __init__(self, shared: type = KeyGenerator) -> None:
        super().__init__()
        self._shared = shared

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        if kwargs and isinstance(kwargs.get("generator"), self._shared):
            return _draw_once(function, args, kwargs)
        result = function(*args, **kwargs or {})
        is_integer = _RankNumber in map(type, args) and type(result) is Tensor and result.dtype is torch.int64
        return _mark_as_rank(result) if is_integer and not result.ndim else result


def _draw_once(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    tensors, rebuild = split_tensors((args, kwargs))
    if any(is_batched(x) or may_have_derivative(x) for x in tensors):
        raise PipelineError(
            f"{function.__name__} under pc.vmap: the generator has one seed on all ranks, and an argument differs "
            "between them or has a derivative; draw from a shape, as in torch.rand(x.shape, generator=generator)"
        )
    plain = [list_layers(x)[-1] for x in tensors]
    with suspend_transforms():
        args, kwargs = rebuild(plain)
        result = function(*args, **kwargs)
    return next((x for x, inner in zip(tensors, plain, strict=True) if inner is result), result)  # if it is in place
