"""Wrapping a method or a function where a library has no hook, and restoring it."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from types import MethodType
from typing import Any

from torch import nn

from ptcollect.foundation.compiling import eager


class Patch:
    """Replaces the function `name` of a class or module with ``wrap(function)``, for the whole process."""

    def __init__(self, owner: Any, name: str, wrap: Callable[[Any], Any]) -> None:
        self._owner, self._name, self._wrap = owner, name, wrap
        self._original: Any = None
        self._wrapper: Any = None

    def install(self) -> None:
        """Replace the function, unless that has been done."""
        if self._wrapper is None:
            self._original = getattr(self._owner, self._name)
            self._wrapper = self._wrap(self._original)
            setattr(self._owner, self._name, self._wrapper)

    def restore(self) -> None:
        """Put the function back, unless another library has wrapped it meanwhile."""
        if self._wrapper is not None and getattr(self._owner, self._name) is self._wrapper:
            setattr(self._owner, self._name, self._original)
            self._original = self._wrapper = None


class SharedPatches:
    """Installs the patches of `list_patches` while any object holds them. It is first called when one does."""

    def __init__(self, list_patches: Callable[[], list[Patch]]) -> None:
        self._list_patches = functools.cache(list_patches)
        self._holders: dict[int, weakref.finalize[[int], object]] = {}

    def hold(self, holder: object) -> None:
        """Keep the patches installed until `holder` is freed or passed to `release`."""
        if id(holder) in self._holders:
            return
        self._holders[id(holder)] = weakref.finalize(holder, self._drop, id(holder))
        self._holders[id(holder)].atexit = False  # a handler at exit may still need the patches
        for patch in self._list_patches():
            patch.install()

    def release(self, holder: object) -> None:
        """Undo `hold`."""
        if id(holder) in self._holders:
            self._holders[id(holder)]()

    def _drop(self, identity: int) -> None:
        del self._holders[identity]
        if not self._holders:
            for patch in self._list_patches():
                patch.restore()


class _ModuleFunction(functools.partial[Any]):
    """The function of a module's wrapped method. A `partial` adds no Python call.

    cloudpickle and dill store a method's function instead of its name, so this pickles as the class's function.
    """

    original: tuple[type, str]

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, self.original


def wrap_method(owner: Any, name: str, around: Callable[..., Any]) -> Callable[[], None]:
    """Make ``owner.name(...)`` call ``around(method, ...)``, and return a function that undoes that.

    Several wrappers can be undone in any order. Copies and pickles of `owner` have the method of their class.
    """
    # The closure ends up in deep copies, so it does not hold `owner`.
    identity, previous = id(owner), vars(owner).get(name)
    active: Callable[..., Any] | None = around

    @functools.wraps(getattr(previous or getattr(owner, name), "__func__", previous))
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        is_owner = id(self) == identity
        method = previous if is_owner and previous is not None else MethodType(getattr(type(self), name), self)
        return active(method, *args, **kwargs) if is_owner and active is not None else method(*args, **kwargs)

    def unwrap() -> None:
        nonlocal active
        active = None  # copies of `owner` would keep it alive
        if vars(owner).get(name) is wrapper:
            del vars(owner)[name]
            vars(owner).update({} if previous is None else {name: previous})

    call.__name__ = name  # a bound method is pickled by its name
    function: Any = call  # torch's schedulers expect an optimizer's step to be a bound plain function
    if isinstance(owner, nn.Module):
        function = functools.update_wrapper(_ModuleFunction(call), call)
        function.original = type(owner), name
    wrapper = vars(owner)[name] = MethodType(function, owner)
    return unwrap


class _EagerMethod:
    """Calls a bound method without compiling it, and is copied and pickled by the name of that method."""

    def __init__(self, method: MethodType) -> None:
        self._method = method

    @eager
    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._method(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self._method.__self__, self._method.__name__)


def wrap_traced_method(module: nn.Module, name: str, around: Callable[..., Any]) -> Callable[[], None]:
    """Like `wrap_method`, for a method whose caller ``torch.compile`` may trace.

    The compiler of torch 2.6 rejects a bound method whose function is a `partial`.
    """
    unwrap = wrap_method(module, name, around)
    method = vars(module)[name]
    wrapper = vars(module)[name] = _EagerMethod(method)

    def unwrap_both() -> None:
        if vars(module).get(name) is wrapper:
            vars(module)[name] = method
        unwrap()

    return unwrap_both
