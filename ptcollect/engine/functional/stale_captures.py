"""Finds a value that a traced function changes before a pipeline call, and that a stage of the pipeline reads.

In a graph, the call is one operator that runs the stage's Python code. That code would see the value from before the
change, because a compiler applies the writes of a function after its graph, and `make_fx` never does.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterator
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import torch
from torch import Tensor

from ptcollect.foundation.torch_internals import graphs
from ptcollect.foundation.torch_internals.func import in_make_fx
from ptcollect.foundation.value import Value, is_own_code
from ptcollect.stages.pipeline import Pipeline

_MODULE_CONTENTS = ("_parameters", "_modules")


def explain_stale_capture(pipeline: Pipeline) -> str:
    """Return an error message if a stage of `pipeline` would read an old value in the graph; otherwise ""."""
    if not pipeline._traits.calls_user_code:
        return ""
    objects, names = _find_reachable(pipeline)
    if in_make_fx():
        changed = ["a tensor" for each in objects.values() if isinstance(each, Tensor) and graphs.is_traced_value(each)]
    else:
        changed = [write.source for write in graphs.list_pending_writes() if _is_read(write, objects, names)]
    if not changed:
        return ""
    return (
        f"the traced function changes {changed[0]} before it calls {pipeline!r}, whose own code would read the old "
        "value in a graph; give the stage an argument params, and write pipeline.update(grads, state, params), or "
        "make the change outside the traced function"
    )


def _is_read(write: graphs.PendingWrite, objects: dict[int, Any], names: set[str]) -> bool:
    if write.attribute is not None and write.attribute not in names:
        return False
    return write.target is None or id(write.target) in objects


def _find_reachable(pipeline: Pipeline) -> tuple[dict[int, Any], set[str]]:
    """Return the objects that the user's code in `pipeline` can reach, by id, and the names that this code uses."""
    objects: dict[int, Any] = {}
    names = {"", "cell_contents", "__call__", "forward"}
    references: list[tuple[str, Any]] = [("", pipeline)]
    while found := {id(value): value for name, value in references if name in names and id(value) not in objects}:
        objects |= found
        references = [(name, value) for name, value in references if name not in names]
        for value in found.values():
            references += _list_attributes(value) + [("", each) for each in _list_contents(value)]
            names.update(_list_used_names(value))
    return objects, names


def _list_attributes(value: Any) -> list[tuple[str, Any]]:
    """Return the attributes of `value`, each with the name that code must use to read it; "" if it need not."""
    is_namespace = isinstance(value, (type, ModuleType))
    if isinstance(value, (FunctionType, Tensor)) or (is_namespace and _is_from_library(value)):
        return []
    kind = value if isinstance(value, type) else type(value)
    is_stage = issubclass(kind, Value) or is_own_code(kind)  # the engine reads its attributes
    attributes = [*getattr(value, "__dict__", {}).items()]
    if isinstance(value, torch.nn.Module):  # a forward pass writes buffers, which few stages read
        buffers = list(value.named_buffers(recurse=False))
        attributes += [*buffers, ("buffers", buffers), ("named_buffers", buffers)]
    return [("" if is_stage or name in _MODULE_CONTENTS else name, each) for name, each in attributes]


def _list_contents(value: Any) -> list[Any]:
    if isinstance(value, FunctionType):
        in_globals = [value.__globals__[name] for name in _list_used_names(value) & value.__globals__.keys()]
        return [*in_globals, value.__closure__, value.__defaults__, value.__kwdefaults__]
    if isinstance(value, CellType):
        return [] if value == CellType() else [value.cell_contents]
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, functools.partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, dict):
        return list(value.values())
    if isinstance(value, (list, tuple)):
        return list(value)
    return list(value.__bases__) if isinstance(value, type) else [type(value)]


def _list_used_names(value: Any) -> set[str]:
    is_users_function = isinstance(value, FunctionType) and not _is_from_library(value)
    return set(_list_names(value.__code__)) if is_users_function else set()


def _list_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_names(constant)


def _is_from_library(definition: Any) -> bool:
    module = definition.__name__ if isinstance(definition, ModuleType) else definition.__module__
    return str(module).partition(".")[0] in (*sys.stdlib_module_names, torch.__name__, "ptcollect")
