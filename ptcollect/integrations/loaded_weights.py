"""Records which tensors of a model a framework's load writes.

The others still have their initial values, as the layers do that are trained beside an adapter of PEFT.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from torch import Tensor, nn

from ptcollect.adapters.checks.sampler import is_watchable, view_elements
from ptcollect.adapters.checks.samples import is_samplable
from ptcollect.foundation.leaves.buffers import select_persistent_buffers
from ptcollect.foundation.leaves.checksums import compute_checksum
from ptcollect.foundation.leaves.modules import list_own_tensors, parameters_of
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals.methods import wrap_method


def select_weights(model: nn.Module) -> Leaves:
    """Return the floating-point parameters and persistent buffers of `model`, and all that it trains."""
    tensors = parameters_of(model) | select_persistent_buffers(model)
    return {name: tensor for name, tensor in tensors.items() if _is_weight(tensor)}


def _is_weight(tensor: Tensor) -> bool:
    # A frozen wrapper may be quantized, and unable to give its values.
    return is_watchable(tensor) if tensor.requires_grad else is_samplable(tensor)


@contextmanager
def record_loads(model: nn.Module, names: set[str]) -> Iterator[None]:
    """Add to `names` the tensors of `model` that the block loads from a state dict, or changes in another way."""
    checksums = {name: compute_checksum(view_elements(tensor)) for name, tensor in select_weights(model).items()}
    loaded_ids: set[int] = set()
    with ExitStack() as undo:
        for module in model.modules():
            undo.callback(wrap_method(module, "_load_from_state_dict", partial(_note_load, module, loaded_ids)))
        yield
    for name, tensor in select_weights(model).items():
        is_changed = name not in checksums or int(compute_checksum(view_elements(tensor))) != int(checksums[name])
        if is_changed or id(tensor) in loaded_ids:
            names.add(name)


def _note_load(
    module: nn.Module,
    loaded_ids: set[int],
    load: Callable[..., None],
    state_dict: Any,
    prefix: str,
    *args: Any,
    **kwargs: Any,
) -> None:
    for key, tensor in list_own_tensors(module).items():
        value = state_dict.get(prefix + key)
        if isinstance(value, Tensor) and not is_own_tensor(value, tensor):
            loaded_ids.add(id(tensor))
    load(state_dict, prefix, *args, **kwargs)


def is_own_tensor(value: object, tensor: Tensor) -> bool:
    """Return whether `value` is the memory of `tensor`, as where a loader completes a state dict from the model."""
    if not (isinstance(value, Tensor) and _is_weight(tensor) and is_watchable(value.detach())):
        return False
    return view_elements(value).data_ptr() == view_elements(tensor).data_ptr()
