"""`StageFactory`: base class of the objects that the `@reducer` and `@transform` decorators return."""

from __future__ import annotations

import inspect
import uuid
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, SupportsIndex

from typing_extensions import Self

from ptcollect.errors import PipelineError
from ptcollect.foundation.value import is_own_code

_factories: weakref.WeakValueDictionary[str, StageFactory] = weakref.WeakValueDictionary()
"""Factories by random token, so that a factory that is unpickled twice is one object, and its stages compare equal."""


class StageFactory:
    """A callable that builds a stage from options. It has its function's name and docstring, and pickles like it."""

    is_factory = True
    decorator: ClassVar[str]

    def _wrap(self, function: Callable[..., Any]) -> None:
        if not inspect.iscoroutinefunction(function):
            name = getattr(function, "__qualname__", function)
            raise PipelineError(f"@{self.decorator} needs an async def; {name} is not one")
        self.__name__ = function.__name__
        self.__qualname__ = function.__qualname__
        self.__module__ = function.__module__
        self.__doc__ = function.__doc__
        self.__wrapped__ = function  # makes doctest treat it as a function
        self.is_custom = not is_own_code(function)
        self._prepare_pickling()

    def _set_signature(self, options: Sequence[inspect.Parameter], *keywords: inspect.Parameter) -> None:
        """Set the factory's signature to `options`, of which only the first may be positional, and `keywords`."""
        first = [option.replace(kind=option.POSITIONAL_OR_KEYWORD) for option in options[:1]]
        others = [option.replace(kind=option.KEYWORD_ONLY) for option in options[1:]]
        self.__signature__ = inspect.Signature([*first, *others, *keywords])

    def _bind(self, args: Sequence[Any], options: Mapping[str, Any]) -> inspect.BoundArguments:
        try:
            return self.__signature__.bind(*args, **options)
        except TypeError as error:
            raise TypeError(f"{self.__name__}{self.__signature__}: {error}") from None

    def __get__(self, instance: object, owner: type | None = None) -> Self:
        return self  # `help` shows a signature only for functions and descriptors

    def __repr__(self) -> str:
        return f"<{self.decorator} {self.__module__}.{self.__qualname__}>"

    def _prepare_pickling(self) -> None:
        """Create the two helper functions through which this factory is pickled.

        Pickling through functions suits both picklers, which an object cannot tell apart: pickle saves a function by
        name, and cloudpickle saves a function from a script or notebook by value, with its closure. Do not rename the
        helpers, because existing pickles refer to their names.
        """
        kind, token, attributes = type(self), uuid.uuid4().hex, vars(self)
        _factories[token] = self
        self._find = lambda: _find_or_create(kind, token)
        self._get_attributes = lambda: attributes
        for name in ("_find", "_get_attributes"):
            attributes[name].__module__ = self.__module__
            attributes[name].__qualname__ = f"{self.__qualname__}.{name}"

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        if not self.is_custom or int(protocol) < 4:  # earlier protocols have no dotted names
            return self.__qualname__
        return self._find, (), self._get_attributes

    def __setstate__(self, get_attributes: Callable[[], dict[str, Any]]) -> None:
        if not vars(self):
            vars(self).update(get_attributes())


def _find_or_create(kind: type[StageFactory], token: str) -> StageFactory:
    return _factories.setdefault(token, object.__new__(kind))
