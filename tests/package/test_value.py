"""Test the conversion of stage options to a canonical form, used to check that all ranks have equal options."""

from __future__ import annotations

import collections
import copy
import decimal
import enum
import fractions
import functools
import pathlib
import pickle
import re
import threading
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch

import ptcollect as pc
from ptcollect.foundation.value import canonical


class Colour(enum.Enum):
    RED = 1
    BLUE = 2


class Access(enum.Flag):
    READ = 1
    WRITE = 2


class Plain:
    def __init__(self, number: int) -> None:
        self.number = number


PAIRS: dict[str, tuple[Any, Any]] = {
    "text": ("a", "b"),
    "number": (1.0, 1.0 + 2**-52),
    "enum": (Colour.RED, Colour.BLUE),
    "flags": (Access.READ, Access.READ | Access.WRITE),
    "numpy scalar": (np.float32(0.1), np.float32(0.2)),
    "numpy integer": (np.int64(1), np.int64(2)),
    "numpy array": (np.arange(3), np.arange(1, 4)),
    "fraction": (fractions.Fraction(1, 3), fractions.Fraction(2, 3)),
    "decimal": (decimal.Decimal("0.1"), decimal.Decimal("0.10")),
    "frozenset": (frozenset({"a", "b"}), frozenset({"a", "c"})),
    "bytes": (b"a", b"b"),
    "bytearray": (bytearray(b"a"), bytearray(b"b")),
    "range": (range(3), range(4)),
    "complex": (1j, 2j),
    "deque": (collections.deque([1]), collections.deque([2])),
    "pattern": (re.compile("a"), re.compile("a", re.IGNORECASE)),
    "path": (pathlib.PurePosixPath("a"), pathlib.PurePosixPath("b")),
    "partial": (functools.partial(int, base=2), functools.partial(int, base=3)),
    "dtype": (torch.float16, torch.bfloat16),
    "device": (torch.device("cpu"), torch.device("meta")),
    "tensor": (torch.tensor([1.0]), torch.tensor([2.0])),
    "object": (Plain(1), Plain(2)),
    "nested": ({"a": [Plain(1)]}, {"a": [Plain(2)]}),
}


@pytest.mark.parametrize("kind", PAIRS)
def test_canonical_form_is_equal_for_copies_and_differs_for_other_values(kind: str):
    one, other = PAIRS[kind]
    assert canonical(one) == canonical(copy.deepcopy(one)) == canonical(pickle.loads(pickle.dumps(one)))
    assert canonical(one) != canonical(other)


def test_canonical_form_of_a_set_ignores_iteration_order():
    one, other = frozenset([0, 8]), frozenset([8, 0])  # they iterate differently, like strings in two processes
    assert list(one) != list(other)
    assert canonical(one) == canonical(other)


@dataclass(frozen=True, repr=False)
class guarded(pc.Transform):
    by: Any

    async def update(self, inner: pc.Pipeline, tree: Any, state: Any, comm: Any) -> Any:
        return await inner.apply(tree, state, comm)


@pytest.mark.parametrize("option", [threading.Lock(), (number for number in ()), {"a": [threading.Lock()]}])
def test_options_that_cannot_be_compared_across_ranks_raise(option: Any):
    pipeline = pc.chain(guarded(option), pc.ring_reduce())
    with pytest.raises(pc.PipelineError, match=r"cannot compare a .*(lock|generator).*use a number, a string"):
        pc.simulate(pipeline, [torch.ones(2), torch.zeros(2)])
