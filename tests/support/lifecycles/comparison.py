"""Runs planned training events on real ranks, and compares each rank's outcome with the reference's prediction."""

from __future__ import annotations

import faulthandler
import sys
import warnings
from dataclasses import dataclass
from unittest import mock

import numpy as np
import torch.distributed as dist

import ptcollect as pc
from ptcollect.adapters import rollback as step_state
from ptcollect.adapters.parameters import slices
from tests.support import ranks
from tests.support.gates import hasten_notices
from tests.support.lifecycles.mesh_subjects import (
    GPipeSubject,
    HybridGPipeSubject,
    HybridSubject,
    SlicedSubject,
    TensorParallelSubject,
)
from tests.support.lifecycles.plan import Plan, Prediction
from tests.support.lifecycles.program import Event, Program, Setup
from tests.support.lifecycles.reference import DRIFT, SAVES_MEMORY
from tests.support.lifecycles.subject import Groups, Subject

TOLERANCE = 2e-5
"""Covers another order of additions in float32. Weights are about 0.3 in size, and a step moves them by about 0.03."""
DEADLINE = 30
"""Seconds for one program. A rank that polls for a peer never sleeps, so `ranks.run` would wait for minutes."""
_SUBJECTS = {
    "tensor_parallel": TensorParallelSubject,
    "gpipe": GPipeSubject,
    "gpipe_hybrid": HybridGPipeSubject,
    "fsdp_hybrid": HybridSubject,
    "ddp_nodes": SlicedSubject,
}


@dataclass
class Observation:
    """The weights, warnings and error that one rank observed after one training event."""

    replica: int
    weights: dict[str, np.ndarray]
    warnings: list[tuple[type[Warning], str]]
    error: tuple[str, str] | None


def find_failures(plans: list[Plan]) -> list[str]:
    """Run each planned training scenario on real ranks, and compare the outcome with the reference's prediction.

    Return one string per plan, which describes the first mismatch or is empty. Fail the test if a rank raises
    unexpectedly or hangs.
    """
    failures = [""] * len(plans)
    for size in sorted({plan.world_size for plan in plans}):
        chosen = {index: plan for index, plan in enumerate(plans) if plan.world_size == size}
        runs = [(plan.setup, plan.events, plan.predictions[-1].error is not None) for plan in chosen.values()]
        by_plan = zip(*ranks.run(size, observe_runs, {"runs": runs}), strict=True)
        for (index, plan), by_rank in zip(chosen.items(), by_plan, strict=True):
            failures[index] = _compare_run(plan, by_rank)
    return failures


def observe_runs(rank: int, n: int, runs: list[tuple[Setup, list[Event], bool]]) -> list[list[Observation | None]]:
    groups, observations = Groups(), []
    try:
        for run in runs:
            faulthandler.dump_traceback_later(DEADLINE, exit=True, file=sys.stderr)
            threshold = mock.patch.object(step_state, "SMALL_MODEL", 0 if run[0].is_large else step_state.SMALL_MODEL)
            with hasten_notices(), threshold, mock.patch.object(slices, "_UNIT", 2):
                observations.append(_observe_run(groups, *run))
    finally:
        faulthandler.cancel_dump_traceback_later()
    return observations


def _observe_run(groups: Groups, setup: Setup, events: list[Event], ends_in_error: bool) -> list[Observation | None]:
    """Run the training `events` on this rank, and return the weights, warnings and error observed after each event.

    An entry is None if this rank is not taking part in training at that point.
    """
    subject, observations = _SUBJECTS.get(setup.wrapper, Subject)(setup, groups), []
    has_skips = any(event.name == "skip_step" for event in events)
    for number, event in enumerate(events, 1):
        if has_skips:  # as a loop that logs does; the reference keeps the replicas at one event
            dist.barrier()
        error = None
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            try:
                subject.apply_event(event, seed=number)
            except Exception as raised:
                if not (ends_in_error and number == len(events) and isinstance(raised, pc.PtcollectError)):
                    raise AssertionError(f"event {number} of {Program(setup, events[:number])}") from raised
                kind = pc.TreeMismatchError if isinstance(raised, pc.TreeMismatchError) else type(raised)
                error = kind.__name__, str(raised)
        messages = [(each.category, str(each.message)) for each in caught]
        observations.append(
            subject.replica and Observation(subject.rank, subject.replica.read_weights(), messages, error)
        )
    if ends_in_error:
        dist.barrier()  # a rank that still waits for its peer must not be released by the next program
    subject.close()
    return observations


def _compare_run(plan: Plan, by_rank: tuple[list[Observation | None], ...]) -> str:
    for number, (prediction, *observations) in enumerate(zip(plan.predictions, *by_rank, strict=True), 1):
        for rank, observation in enumerate(observations):
            if observation is None:
                continue
            difference = _compare_messages(prediction, observation)
            if not difference and not prediction.error:
                if plan.setup.wrapper == "tensor_parallel":
                    difference = _compare_copies(prediction, observation, observations)
                else:
                    difference = _compare_weights(prediction, observation)
            if difference:
                run = Program(plan.setup, plan.events[:number])
                return f"rank {rank}: {difference} after the last event of {run}"
    return ""


def _compare_messages(prediction: Prediction, observation: Observation) -> str:
    expected, error = prediction.error, observation.error
    if expected and not (error and error[0] == expected[0] and expected[1] in error[1]):
        return f"expected the error {expected}, got {error}"
    texts = [text for category, text in observation.warnings if issubclass(category, RuntimeWarning)]
    is_complete = all(any(part in text for text in texts) for part in prediction.warnings)
    is_drift_reported = prediction.has_drifted and any(DRIFT in text for text in texts)
    is_memory_reported = prediction.may_warn_of_memory and any(SAVES_MEMORY in text for text in texts)
    count = len(prediction.warnings) + is_drift_reported + is_memory_reported
    if not is_complete or len(observation.warnings) != count:
        return f"expected the warnings {prediction.warnings}, got {observation.warnings}"
    return ""


def _compare_weights(prediction: Prediction, observation: Observation) -> str:
    for name, weight in observation.weights.items():
        expected = prediction.weights[observation.replica][name]
        if not np.allclose(weight, expected, rtol=TOLERANCE, atol=TOLERANCE, equal_nan=True):
            return f"{name} is {np.abs(weight - expected).max():.3g} from the reference"
    return ""


def _compare_copies(prediction: Prediction, observation: Observation, others: list[Observation]) -> str:
    """Compare this rank's weights with the other ranks', and describe the first mismatch or return an empty string.

    Ranks of the same replica must always have identical weights, and all ranks must after an outer step. This check is
    for runs with lossy compression, whose exact weights the reference cannot predict.
    """
    first, second = prediction.weights
    are_replicas_equal = all(np.array_equal(first[name], second[name]) for name in first)
    for other in others:
        if are_replicas_equal or other.replica == observation.replica:
            for name, weight in observation.weights.items():
                if not np.array_equal(weight, other.weights[name]):
                    distance = np.abs(weight - other.weights[name]).max()
                    return f"{name} is {distance:.3g} from a copy in replica {other.replica}"
    return ""
