"""Hypothesis strategies that generate lifecycle test programs: a training setup and a sequence of events.

A program is decoded from one string of bytes, a byte per choice, and a zero is the simplest choice. With a separate
draw per choice, Hypothesis spends two thirds of its examples on small mutations of the previous one.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, TypeVar

from hypothesis import strategies as st

from tests.support.lifecycles.program import LAYOUTS, METHODS, OPTIMIZERS, WRAPPERS, Event, Program, Setup

T = TypeVar("T")
Kind = tuple[int, str, dict[str, Sequence[Any]]]
"""The relative frequency of an event, its name and the values of its options."""

PERIODS = (2, 3, 4)
_SHARDED = ("fsdp", "fsdp_no_root", "fsdp_in_part", "fsdp_hybrid", "gpipe")

# `make_plan` skips an event where it does not apply, so events that seldom apply are drawn more often.
_MESH_EVENTS: list[Kind] = [
    (14, "step", {}),
    (3, "save", {}),
    (3, "roll_back", {}),
    (3, "restart", {}),
    (2, "finish", {}),
    (2, "load_weights", {}),
    (2, "reset_weights", {}),
    (1, "replace_optimizer", {}),
    (2, "replace_optimizer", {"optimizer": OPTIMIZERS, "layout": LAYOUTS}),
    (1, "schedule", {}),
    (1, "collect_garbage", {}),
    (1, "clip_weights", {}),
    (1, "reattach", {}),
]
_EVENTS: list[Kind] = [
    (5, "step", {}),
    *_MESH_EVENTS,
    (1, "step", {"batches": (2, 5, 40)}),
    (4, "step", {"nan_rank": (0, 1)}),
    (4, "discard", {"passes": (1, 3)}),
    (5, "skip_step", {"rank": (0, 1)}),
    (1, "evaluate", {}),
    (2, "swap_weights", {"by": ("load_state_dict", "copy_")}),
    (3, "update_teacher", {}),
    (1, "prune", {"pruned": ("before_attach", "after_attach")}),
    (3, "add_layer", {"has_new_layer": (True,)}),
    (2, "restart", {"every": PERIODS}),
    (2, "restart", {"replicas": (2, 3)}),
    (2, "reattach", {"method": METHODS}),
]
# These end the program or rule out most other events, so they are drawn for the second half only.
_LATE_EVENTS: list[Kind] = [
    (3, "remove", {}),
    (1, "drop_handle", {}),
    (1, "finish_early", {"rank": (0, 1)}),
    (2, "restart", {"fragments": (1, 3)}),
]
_HYBRID_EVENTS: list[Kind] = [
    *_MESH_EVENTS,
    (2, "step", {"batches": (2, 5)}),
    (3, "discard", {"passes": (1, 3)}),
    (3, "skip_step", {"rank": (0, 1)}),
    (1, "evaluate", {}),
    (2, "reattach", {"method": METHODS}),
    (2, "remove", {}),
]
_SLICED_EVENTS: list[Kind] = [
    *_MESH_EVENTS,
    (2, "discard", {"passes": (1, 3)}),
    (3, "skip_step", {"rank": (0, 1)}),
    (1, "evaluate", {}),
    (1, "swap_weights", {"by": ("load_state_dict", "copy_")}),
    (2, "prune", {"pruned": ("before_attach", "after_attach")}),
    (1, "restart", {"every": PERIODS}),
    (1, "remove", {}),
]
_RESIDUAL_EVENTS: list[Kind] = [
    *_MESH_EVENTS,
    (2, "step", {"batches": (2, 5)}),
    (2, "discard", {"passes": (1, 3)}),
    (2, "skip_step", {"rank": (0, 1)}),
    (1, "evaluate", {}),
    (1, "swap_weights", {"by": ("load_state_dict", "copy_")}),
    (1, "prune", {"pruned": ("before_attach", "after_attach")}),
]
# Consecutive skipped steps, and skips that coincide with an outer step, are rare in the other event lists.
_SKIP_EVENTS: list[Kind] = [
    *_MESH_EVENTS,
    (20, "skip_step", {"rank": (0, 1), "is_explicit": (False, False, True)}),
    (3, "discard", {"passes": (1, 3)}),
    (2, "step", {"batches": (2, 5)}),
]


def _choose_value(data: Iterator[int], values: Sequence[T]) -> T:
    return values[next(data) * len(values) // 256]


def _decode_events(data: Iterator[int], kinds: list[Kind], count: int) -> Iterator[Event]:
    slots = [None, *(kind for kind in kinds for _ in range(kind[0]))]
    for _ in range(count):
        # Every slot takes three bytes, so that shrinking one event does not change the next.
        kind, options = _choose_value(data, slots), iter([next(data), next(data)])
        if kind is not None:
            _, name, choices = kind
            yield Event(name, **{key: _choose_value(options, values) for key, values in choices.items()})


def _decode_setup(data: Iterator[int], **choices: Sequence[Any]) -> Setup:
    choices |= {"every": PERIODS, "optimizer": OPTIMIZERS, "layout": ("one", *LAYOUTS), "between_shards": (False, True)}
    fields = {key: _choose_value(data, values) for key, values in choices.items()}
    fields["between_shards"] &= fields["method"] == "gradients" and fields["wrapper"] in _SHARDED
    can_have_state = not fields["between_shards"] and fields["wrapper"] in (*WRAPPERS, "fsdp_hybrid")
    has_state, is_large = _choose_value(data, list(itertools.product((False, True, True), (False, True))))
    return Setup(
        **fields, has_state=has_state and can_have_state, is_large=is_large or fields["wrapper"] == "ddp_nodes"
    )


def _decode_program(data: Iterator[int]) -> Program:
    replicas = [2] * 7 + [3]
    setup = _decode_setup(data, method=METHODS, wrapper=("plain", *WRAPPERS), replicas=replicas, teacher=(False, True))
    return Program(setup, [*_decode_events(data, _EVENTS, 6), *_decode_events(data, _EVENTS + _LATE_EVENTS, 6)])


def _decode_tensor_parallel_program(data: Iterator[int]) -> Program:
    setup = _decode_setup(data, method=["diloco"], wrapper=["tensor_parallel"])
    return Program(setup, list(_decode_events(data, _MESH_EVENTS, 6)))


def _decode_gpipe_program(data: Iterator[int]) -> Program:
    setup = _decode_setup(
        data, method=["gradients", "gradients", "local_sgd", "diloco"], wrapper=["gpipe", "gpipe_hybrid"]
    )
    return Program(setup, list(_decode_events(data, _MESH_EVENTS, 6)))


def _decode_hybrid_program(data: Iterator[int]) -> Program:
    setup = _decode_setup(data, method=("gradients", *METHODS), wrapper=["fsdp_hybrid"])
    return Program(setup, list(_decode_events(data, _HYBRID_EVENTS, 10)))


def _decode_sliced_program(data: Iterator[int]) -> Program:
    setup = _decode_setup(data, method=["diloco"], wrapper=["ddp_nodes"])
    return Program(setup, list(_decode_events(data, _SLICED_EVENTS, 10)))


def _decode_skipping_program(data: Iterator[int]) -> Program:
    setup = _decode_setup(data, method=METHODS[1:], wrapper=WRAPPERS)
    return Program(setup, list(_decode_events(data, _SKIP_EVENTS, 10)))


def _decode_program_with_residuals(data: Iterator[int]) -> Program:
    setup = _decode_setup(data, method=["gradients"], wrapper=["ddp", "ddp_ignore", "ddp_replicate"])
    setup = replace(setup, has_state=True, has_residuals=True, is_large=True)
    return Program(setup, list(_decode_events(data, _RESIDUAL_EVENTS, 10)))


def _build_strategy(decode: Callable[[Iterator[int]], Program], size: int) -> st.SearchStrategy[Program]:
    return st.binary(min_size=size, max_size=size).map(iter).map(decode)


PROGRAMS = _build_strategy(_decode_program, 9 + 3 * 12)
TENSOR_PARALLEL_PROGRAMS = _build_strategy(_decode_tensor_parallel_program, 7 + 3 * 6)
GPIPE_PROGRAMS = _build_strategy(_decode_gpipe_program, 7 + 3 * 6)
HYBRID_PROGRAMS = _build_strategy(_decode_hybrid_program, 7 + 3 * 10)
SLICED_PROGRAMS = _build_strategy(_decode_sliced_program, 7 + 3 * 10)
SKIPPING_PROGRAMS = _build_strategy(_decode_skipping_program, 7 + 3 * 10)
RESIDUAL_PROGRAMS = _build_strategy(_decode_program_with_residuals, 7 + 3 * 10)
