"""The order in which the gradient hooks of a parameter run. torch has no public way to read or change it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakValueDictionary

from torch import Tensor
from torch.utils.hooks import RemovableHandle, unserializable_hook

own_hooks: WeakValueDictionary[int, Callable[..., Any]] = WeakValueDictionary()
"""The gradient hooks that ptcollect has registered, by the id of their handle."""


def list_user_hooks(param: Tensor) -> list[Callable[[Tensor], None]]:
    """Return the post-accumulate hooks of `param` that are not ptcollect's."""
    return [hook for key, hook in (param._post_accumulate_grad_hooks or {}).items() if key not in own_hooks]


@contextmanager
def hide_user_hooks(params: Iterable[Tensor]) -> Iterator[list[Tensor]]:
    """Leave only ptcollect's post-accumulate hooks on `params` within the block; yield those that had others."""
    hooked: list[Any] = [param for param in params if param._post_accumulate_grad_hooks and list_user_hooks(param)]
    originals = [param._post_accumulate_grad_hooks for param in hooked]
    for param, hooks in zip(hooked, originals, strict=True):
        param._post_accumulate_grad_hooks = {key: hooks[key] for key in hooks if key in own_hooks}
    try:
        yield hooked
    finally:
        for param, hooks in zip(hooked, originals, strict=True):
            param._post_accumulate_grad_hooks = hooks


def register_tensor_hook(param: Any, hook: Callable[..., Any], *, first: bool = False) -> RemovableHandle:
    """Call ``param.register_hook(hook)``. With `first`, `hook` runs before the hooks that were registered earlier."""
    handle: RemovableHandle = param.register_hook(unserializable_hook(hook))  # type: ignore[no-untyped-call]
    own_hooks[handle.id] = hook
    if first:
        # Autograd ignores the order of `move_to_end`, so the earlier hooks are inserted again.
        for key in list(param._backward_hooks)[:-1]:
            param._backward_hooks[key] = param._backward_hooks.pop(key)
    return handle
