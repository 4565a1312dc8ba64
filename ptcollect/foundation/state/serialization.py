"""Serializes state to bytes for another rank or a file, and loads it with restricted unpickling."""

from __future__ import annotations

import ctypes
import io
import pickle
import sys
from collections import OrderedDict
from collections.abc import Callable
from types import BuiltinFunctionType, FunctionType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from ptcollect.errors import PipelineError


def serialize(value: Any) -> Tensor:
    """Return `value` as a tensor of bytes."""
    file = io.BytesIO()
    torch.save(value, file)
    return torch.frombuffer(file.getbuffer(), dtype=torch.uint8)


def deserialize(data: Tensor, like: Any) -> Any:
    """Undo `serialize` for the bytes of another rank; see `load_restricted`."""
    return load_restricted(io.BytesIO(view_bytes(data)), lambda: like)


def view_bytes(tensor: Tensor) -> memoryview:
    """Return a byte view of a non-empty CPU tensor, without using numpy, which may not be installed."""
    if not (tensor.is_cpu and tensor.is_contiguous()):
        raise ValueError(f"expected a contiguous CPU tensor, got strides {tensor.stride()} on {tensor.device}")
    return memoryview((ctypes.c_ubyte * tensor.nbytes).from_address(tensor.data_ptr())).cast("B")


def load_restricted(file: Any, get_like: Callable[[], Any]) -> Any:
    """Return what ``torch.save`` wrote to the open `file`, on the CPU.

    Optimizer state may hold any object, such as a numpy scalar. Beyond plain data, only the classes and functions that
    occur in ``get_like()``, this rank's own state, are unpickled.

    Raises:
        PipelineError: the bytes need another class or function.
    """
    try:
        return torch.load(file, map_location="cpu", weights_only=True)
    except pickle.UnpicklingError:
        allowed = _find_globals((get_like(), torch.empty(0, device="cpu"), OrderedDict(), torch.Size()))

    class Unpickler(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> Any:
            is_imported = module in sys.modules or module in ("__builtin__", "copy_reg")  # protocol 2's names
            found = super().find_class(module, name) if is_imported else None
            if not (isinstance(found, torch.dtype) or any(found is each for each in allowed)):
                raise PipelineError(
                    f"cannot safely unpickle the saved state: it contains {module}.{name}, which does not occur in "
                    "this rank's own state; use the same types in the optimizers of all ranks, or allow it with "
                    "torch.serialization.add_safe_globals"
                )
            return found

    file.seek(0)
    restricted = SimpleNamespace(__name__="pickle", Unpickler=Unpickler)
    return torch.load(file, map_location="cpu", pickle_module=restricted, weights_only=False)


def _find_globals(value: Any) -> list[Any]:
    """Return the classes and functions that a pickle of `value` refers to."""
    found = []

    class Pickler(pickle.Pickler):
        def persistent_id(self, obj: Any) -> int | None:
            if isinstance(obj, (type, FunctionType, BuiltinFunctionType)):
                found.append(obj)
            return 0 if torch.is_storage(obj) else None  # spares a copy of the data

    Pickler(io.BytesIO(), torch.serialization.DEFAULT_PROTOCOL).dump(value)
    return found
