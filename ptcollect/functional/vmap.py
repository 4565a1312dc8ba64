"""`vmap`: a per-rank function on virtual ranks, which are a batch dimension."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any, Literal, NamedTuple

import optree
import torch
from torch import Tensor

from ptcollect.compiling import eager
from ptcollect.errors import PipelineError
from ptcollect.leaves.traced import split_tensors
from ptcollect.leaves.tree import NAMESPACE
from ptcollect.value import whole_number


class VirtualRanks(NamedTuple):
    """The ranks of the `vmap` that is running."""

    rank: Tensor
    """Batched: each virtual rank sees its own number."""
    sizes: Mapping[Any, int]
    """Mesh dim -> its size; ``{None: n}`` without a mesh."""


active_ranks: ContextVar[VirtualRanks | None] = ContextVar("virtual ranks", default=None)


def vmap(
    fn: Callable[..., Any],
    in_dims: Any = 0,
    *,
    randomness: Literal["different", "same", "error"] = "different",
    axes: Mapping[str, int] | None = None,
) -> Callable[..., Any]:
    """Run a per-rank function on virtual ranks in this process: the batch dimension is the rank.

    Pipelines that `fn` calls communicate across the batch, as collectives do under JAX's ``vmap(axis_name=...)``.
    Results equal those of real ranks up to rounding. `torch.func.grad` and autograd work around it, and
    `torch.func.grad` inside it. The rules of `torch.func.vmap` apply to `fn`: no ``.item()``, no ``.backward()``, and
    no control flow that depends on a tensor's values.

    Args:
        fn: the function of one rank. Its arguments and results are pytrees; what is no tensor in them, such as the
            step in a state, is the same on all ranks.
        in_dims: the dimension of the ranks in the positional arguments, or None where all ranks get the same: one
            value for all, or a tuple with a value or a pytree of values per argument. Keyword arguments are shared.
        randomness: as for `torch.func.vmap`; by default each rank draws its own random numbers.
        axes: the dims of a mesh and their sizes, as for `simulate`; ranks are numbered row by row.

    Returns:
        A function whose result tensors have the rank as their first dimension.

    Raises:
        ValueError: the arguments have no dimension of ranks, or several of different sizes.
        PipelineError: it is called inside another `vmap`, or a pipeline is given ``group=``.

    >>> import torch, ptcollect as pc
    >>> mean = pc.ring_reduce()
    >>> pc.vmap(lambda x: x - mean(x))(torch.tensor([1.0, 2.0, 6.0]))
    tensor([-2., -1.,  3.])
    """
    if not callable(fn):
        raise TypeError(f"vmap(fn): expected a function, got {type(fn).__name__}")
    for name, size in (axes or {}).items():
        whole_number(f"vmap(axes={{{name!r}: ...}})", size)

    @eager
    def run_on_all(*args: Any, **kwargs: Any) -> Any:
        if active_ranks.get() is not None:
            raise PipelineError("pc.vmap inside pc.vmap: use axes= for a mesh, or torch.func.vmap for a plain batch")
        tensors, rebuild = split_tensors(args)
        dims, ranks = _read_dims(in_dims, args)
        if axes and math.prod(axes.values()) != ranks:
            raise ValueError(f"vmap: axes {dict(axes)} make {math.prod(axes.values())} ranks, got a batch of {ranks}")

        def run_on_rank(rank: Tensor, *own: Tensor) -> list[Tensor]:
            nonlocal rebuild
            token = active_ranks.set(VirtualRanks(rank, axes or {None: ranks}))
            try:
                results, rebuild = split_tensors(fn(*rebuild(own), **kwargs))
            finally:
                active_ranks.reset(token)
            return [rank, *results]  # torch's vmap needs at least one tensor

        batched = torch.vmap(run_on_rank, (0, *dims), randomness=randomness)
        _, *results = batched(torch.arange(ranks, device=tensors[0].device), *tensors)
        return rebuild(results)

    return run_on_all


def _read_dims(in_dims: Any, args: Any) -> tuple[list[int | None], int]:
    """Return the dimension of the ranks for each tensor in `args`, and the number of ranks."""
    try:
        every_dim: list[Any] = optree.broadcast_prefix(in_dims, args, none_is_leaf=True, namespace=NAMESPACE)
    except ValueError:
        raise ValueError(f"vmap: in_dims={in_dims!r} does not match the structure of {len(args)} arguments") from None
    accessors, values, _ = optree.tree_flatten_with_accessor(args, none_is_leaf=True, namespace=NAMESPACE)
    dims, ranks = [], None
    for accessor, value, dim in zip(accessors, values, every_dim, strict=True):
        if not isinstance(value, Tensor):
            continue
        dims.append(dim)
        if dim is None:
            continue
        if not -value.ndim <= dim < value.ndim or ranks not in (None, value.shape[dim]):
            raise ValueError(
                f"vmap: expected {ranks or 'the'} ranks in dim {dim} of {accessor.codify('args')}, got the shape "
                f"{tuple(value.shape)}; use in_dims=None for what ranks share, and pc.vmap(pipeline.init) for a state"
            )
        ranks = value.shape[dim]
    if not ranks:
        raise ValueError("vmap: no argument has a dimension of ranks; pass torch.arange(n) as one")
    return dims, ranks
