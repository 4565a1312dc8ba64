"""Wrapping a method of one object, where a library has no hook."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import MethodType
from typing import Any


def wrap_method(owner: Any, name: str, around: Callable[..., Any]) -> Callable[[], None]:
    """Make ``owner.name(...)`` call ``around(method, ...)``, and return a function that undoes that.

    Several wrappers can be undone in any order. Copies and pickles of `owner` have the method of their class.
    """
    method, was_wrapped, is_active = getattr(owner, name), name in vars(owner), True

    @functools.wraps(method)
    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        if self is not owner:
            return getattr(type(self), name)(self, *args, **kwargs)
        return around(method, *args, **kwargs) if is_active else method(*args, **kwargs)

    def unwrap() -> None:
        nonlocal is_active
        is_active = False
        if vars(owner).get(name) is wrapper:
            del vars(owner)[name]
            vars(owner).update({name: method} if was_wrapped else {})

    call.__name__ = name  # a bound method is pickled by its name
    call.__wrapped__ = getattr(method, "__func__", method)  # for inspect.signature, which drops `self`
    wrapper = vars(owner)[name] = MethodType(call, owner)  # torch's schedulers expect a bound method
    return unwrap
