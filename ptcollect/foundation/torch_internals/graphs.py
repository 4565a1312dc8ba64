"""Custom operators in the graphs of `torch.compile` and `make_fx`. Importing this does not import the compiler."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import torch

from ptcollect.errors import PipelineError
from ptcollect.foundation.torch_internals import _part
from ptcollect.foundation.torch_internals.releases import FULL_GRAPH, MAKE_FX

F = TypeVar("F", bound=Callable[..., Any])

_INSTEAD = FULL_GRAPH.workaround


def run_at_trace_time(function: F) -> F:
    """Mark `function` so that `torch.compile` runs it while tracing and treats its result as a constant.

    This is equivalent to `torch.compiler.assume_constant_result`. The compiled code's globals keep the result alive.
    """
    function._dynamo_marked_constant = True  # type: ignore[attr-defined]
    return function


@run_at_trace_time
def needs_one_graph() -> bool:
    """Return whether the compiler that traces the caller would raise at a graph break."""
    try:
        translator = _part("_dynamo.symbolic_convert.InstructionTranslator.current_tx", _INSTEAD)()
        is_needed = bool(translator.one_graph or _part("_dynamo.utils._get_error_on_graph_break", _INSTEAD)())
    except (AttributeError, PipelineError):  # graph breaks must keep working; under fullgraph=True they raise
        return False
    if is_needed and torch.__version__ < "2.12.0.dev0":  # its compiler cannot pass a frozen dataclass as a constant
        raise FULL_GRAPH.build_error()
    return is_needed


def define_ordered_operator(name: str, schema: str, real: Callable[..., Any], fake: Callable[..., Any]) -> object:
    """Define the custom operator ``torch.ops.ptcollect.<name>``, which compilers may not drop, merge or reorder.

    The operator stays registered as long as the returned library object is alive.
    """
    if not hasattr(torch.library.Library, "_register_effectful_op"):
        raise MAKE_FX.build_error()
    ordered = _part("_library.effects.EffectType.ORDERED", _INSTEAD)
    # Without the first tag, a tracer runs an operator whose inputs are constants, and keeps only its result.
    tags = torch.Tag.nondeterministic_seeded, torch.Tag.cudagraph_unsafe, torch.Tag.needs_exact_strides
    library: Any = torch.library.Library("ptcollect", "FRAGMENT")  # type: ignore[no-untyped-call]
    library.define(name + schema, tags=tags)
    library.impl(name, real, "CompositeExplicitAutograd")
    torch.library.register_fake(f"ptcollect::{name}", fake, lib=library)
    library._register_effectful_op(f"ptcollect::{name}", ordered)
    return library


class PendingWrite(NamedTuple):
    """A write that the compiler has traced, and will apply only after the graph has run."""

    target: Any
    """The container, object, cell or tensor; None for a global variable."""
    attribute: str | None
    """The name of the attribute or global variable; None if the contents change."""
    source: str
    """How the traced function refers to it."""


def list_pending_writes() -> list[PendingWrite]:
    """Return the writes so far of the function that `torch.compile` is tracing, to objects that existed before it."""
    output = _part("_dynamo.symbolic_convert.InstructionTranslator.current_tx", _INSTEAD)().output
    effects, writes = output.side_effects, []
    for target in effects.keepalive:
        variable = effects.id_to_variable.get(id(target))
        if variable is not None and variable.source is not None and effects.is_modified(variable):
            owner = None if type(variable).__name__ == "NewGlobalVariable" else target
            attributes = effects.store_attr_mutations.get(variable) or [None]
            writes += [PendingWrite(owner, name, variable.source.name) for name in attributes]
    for node in output.root_tracer.graph.find_nodes(op="placeholder"):
        fake, argument = node.meta.get("example_value"), node.meta.get("grapharg")
        if isinstance(fake, torch.Tensor) and argument is not None and _is_written(fake):
            writes.append(PendingWrite(argument.example, None, argument.source.name))
    return writes


def _is_written(fake: torch.Tensor) -> bool:
    return not fake.is_inference() and fake._version > 0


def is_traced_value(tensor: torch.Tensor) -> bool:
    """Return whether `tensor` is an input of the graph that `make_fx` is recording, or is computed in it."""
    proxies = _part("fx.experimental.proxy_tensor", _INSTEAD)
    slot = proxies.get_proxy_slot(tensor, proxies.get_proxy_mode().tracer, None)
    return slot is not None and slot.proxy.node.op != "get_attr"


def unwrap_group(group: Any) -> Any:
    """Return the real process group or mesh if `group` is the compiler's ``FakeScriptObject``, or else `group`."""
    return group.real_obj if type(group).__name__ == "FakeScriptObject" else group


def keep_with_graph(value: object) -> None:
    """Keep `value` alive for the lifetime of the graph that `make_fx` is recording.

    The reference is stored in the metadata of the graph's last node with side effects.
    """
    graph = _part("fx.experimental.proxy_tensor.get_proxy_mode", _INSTEAD)().tracer.graph
    next(node for node in reversed(graph.nodes) if node.is_impure()).meta["ptcollect"] = value
