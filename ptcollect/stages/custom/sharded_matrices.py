"""Raise if a custom transform factorizes a shard of a matrix, as it gets under HSDP, in place of the matrix.

Most stages are as right on shards as on whole leaves, so no declaration is required. The operations of a stage are
instead watched when it first gets a shard.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Callable, Coroutine, Generator, Sequence
from typing import Any, TypeVar

from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.operands import select_operands
from ptcollect.foundation.leaves.traced import split_tensors
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.stages.comm.context import Context
from ptcollect.stages.pipeline import Pipeline

T = TypeVar("T")

_FACTORIZATIONS = {
    *("linalg_svd", "linalg_svdvals", "linalg_qr", "linalg_pinv", "linalg_lu"),
    *("svd", "svd_lowrank", "pca_lowrank", "qr", "pinverse"),
}
_PRODUCTS = {"matmul", "mm", "__matmul__"}
_CONSTANT = object()  # the origin of a tensor that is made from no other, as a random rotation is


async def watch_shards(update: Coroutine[Any, Any, T], pipeline: Pipeline, tree: Leaves, context: Context) -> T:
    """Return the result of `update`, in which the applied custom transform `pipeline` processes `tree`."""
    watched: set[str] = vars(pipeline).setdefault("_watched_shards", set())
    shards = {
        path: leaf
        for path, leaf in tree.items()
        if path not in watched and context.wire.sharding.get(path) and leaf.ndim > 1 and leaf.numel()
    }
    if not shards:
        return await update
    result: T = await _run_in_mode(update, _ShardWatch(pipeline.wrapper._locate_code(), shards))
    watched.update(shards)
    return result


@types.coroutine
def _run_in_mode(coroutine: Coroutine[Any, Any, T], mode: TorchFunctionMode) -> Generator[Any, Any, T]:
    """Await `coroutine`, with `mode` active only while it runs, because other tasks run while it waits."""
    resume: Callable[[Any], Any] = coroutine.send
    answer = None
    while True:
        try:
            with mode:
                request = resume(answer)
        except StopIteration as end:
            result: T = end.value
            return result
        try:
            resume, answer = coroutine.send, (yield request)
        except BaseException as error:
            resume, answer = coroutine.throw, error


class _ShardWatch(TorchFunctionMode):
    def __init__(self, location: str, shards: Leaves) -> None:
        super().__init__()
        self._location = location
        self._paths = {tuple(sorted((len(leaf), leaf.numel() // len(leaf)))): path for path, leaf in shards.items()}
        self._origins: Any = WeakIdKeyDictionary()  # equal for the tensors that are computed from one tensor alone

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        if not _is_called_by_user():
            return function(*args, **kwargs or {})
        tensors, name = _list_sources(function, args, kwargs or {}), getattr(function, "__name__", "")
        origins = [self._origins.setdefault(x, object()) for x in tensors]
        path = self._paths.get(tuple(sorted(tensors[0].shape))) if _mixes_rows(name, origins) else None
        if path is not None:
            raise PipelineError(
                f"{self._location} calls {name} on this rank's shard of leaf {path!r}, which is another method than "
                'on the whole matrix; call the pipeline on the full gradients, as under "Whole matrices under HSDP" '
                "in docs/methods.md"
            )
        result = function(*args, **kwargs or {})
        variables = set(origins) - {_CONSTANT}
        if len(variables) < 2:
            for x in split_tensors(result)[0]:
                self._origins[x] = next(iter(variables), _CONSTANT)
        return result


def _list_sources(function: Callable[..., Any], args: Sequence[Any], kwargs: Any) -> list[Tensor]:
    return list(args[:1]) if function is Tensor.detach else select_operands(function, args, kwargs)


def _mixes_rows(name: str, origins: Sequence[object]) -> bool:
    """Return whether the call is a factorization, or multiplies a matrix by itself, as Newton-Schulz and Shampoo do."""
    if not origins or origins[0] is _CONSTANT:
        return False
    if name in _PRODUCTS:
        return origins[0] in origins[1:2]
    return name in _FACTORIZATIONS


def _is_called_by_user() -> bool:
    """Return False for a built-in stage inside the transform, such as `low_rank`, which knows of shards."""
    frame: Any = sys._getframe(2)
    while (package := frame.f_globals.get("__name__", "").partition(".")[0]) == "torch":
        frame = frame.f_back
    return bool(package != "ptcollect")
