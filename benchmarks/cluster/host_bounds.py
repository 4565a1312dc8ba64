"""The host's work in a step of the README's programs, and upper bounds on it. No clock is read, so all are exact."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from benchmarks.cluster.bounds import Bound
from benchmarks.cluster.device_bounds import README_CHAIN
from benchmarks.cluster.device_counts import count_parameters, count_step
from benchmarks.cluster.journal import CALL_NANOSECONDS, Entry, find_last, price_calls
from benchmarks.cluster.recorded_training import ALONE, STOCK, STOCK_BF16, Case
from benchmarks.cluster.timeline import MACHINES, TOKENS, predict_step, sum_host_seconds

Record = Callable[[Case], list[Entry]]
"""Returns the device trace of a case, with counted calls."""

PROGRAMS = {
    "bf16": ("readme", STOCK_BF16),
    "hook": ("readme", README_CHAIN.format("all_to_all_avg")),
    "ring": ("readme", README_CHAIN.format("ring_reduce")),
    "loop": ("loop", README_CHAIN.format("all_to_all_avg")),
    "attach": ("attach", "sqrt8"),
    "flat": ("readme", README_CHAIN.format("all_to_all_avg").replace("shard(), ", "")),
}
"""The wrapper and the line of each program. ``bf16`` is torch's hook."""
TITLES = {
    "bf16": "torch's bf16 hook",
    "hook": "Hook",
    "ring": "Hook, ring",
    "loop": "Loop",
    "attach": '`attach("sqrt8")`',
    "flat": "Hook, no `shard()`",
}
COUNTED_PYTHON = (3, 11)
"""The version to which the limits on calls apply. Others make more or fewer calls for the same code."""
MAX_EXTRA_GB = 0.45


class HostCost(NamedTuple):
    """What a step costs the host beyond that of plain DDP, or for a loop beyond that of the model alone."""

    calls: int
    """Of Python and built-in functions."""
    launches: int
    """All collectives and batches of messages on NCCL; those of plain DDP are not subtracted."""
    seconds: dict[str, float]
    """With the assumed time of the launches, by the keys of `CALL_NANOSECONDS`."""


class HostLimit(NamedTuple):
    case: Case
    calls: int
    launches: int
    h100_step: float
    """The predicted step on the slow host over that of torch's bf16 hook."""
    a100_step: float

    def check_calls(self, record: Record) -> Iterator[Bound]:
        """Yield the bounds that depend on the version of Python."""
        yield Bound(f"{self.case}: calls", count_host_cost(self.case, record).calls, self.calls)
        for gpu, limit in (("H100", self.h100_step), ("A100", self.a100_step)):
            ratio = predict_step_ratio(self.case, gpu, record)
            yield Bound(f"{self.case}: predicted step on {gpu}s over torch's bf16 hook", ratio, limit)

    def check_device(self, record: Record) -> Iterator[Bound]:
        """Yield the bounds on the launches and, for a hook, on the peak memory."""
        yield Bound(f"{self.case}: NCCL launches", count_step(record(self.case), self.case).launches, self.launches)
        if self.case.wrapper == "readme":
            extra_gb = count_extra_bytes(self.case, record) / 1e9
            yield Bound(f"{self.case}: peak GB above torch's bf16 hook", extra_gb, MAX_EXTRA_GB)


def make_case(model: str, program: str, nodes: int, node_size: int) -> Case:
    return Case(model, *PROGRAMS[program], nodes, node_size)


def replace_program(case: Case, program: str) -> Case:
    return make_case(case.model, program, case.nodes, case.node_size)


def predict_step_ratio(case: Case, cluster: str, record: Record) -> float:
    """Return the step of `case` over that of torch's bf16 hook, on the slow host of `cluster`, a key of `MACHINES`."""
    machine, tokens = MACHINES[cluster]._replace(node_size=case.node_size), TOKENS[case.model]
    step, stock_step = (
        predict_step(record(each), machine, tokens, counts_host=True) for each in (case, replace_program(case, "bf16"))
    )
    return step / stock_step


def count_host_cost(case: Case, record: Record) -> HostCost:
    if case.is_sharded:
        plain = case._replace(line=STOCK_BF16, weights=None)
    else:  # the host's work under plain DDP is the same for every layout, so one recording serves
        plain = Case(case.model, "readme", ALONE if case.wrapper == "loop" else STOCK, 1, 2)
    journal, baseline = record(case), record(plain)
    seconds = {
        host: sum_host_seconds(price_calls(journal, host)) - sum_host_seconds(price_calls(baseline, host))
        for host in CALL_NANOSECONDS
    }
    return HostCost(_count_calls(journal) - _count_calls(baseline), count_step(journal, case).launches, seconds)


def count_extra_bytes(case: Case, record: Record) -> float:
    """Return by how much the peak device memory of `case` exceeds that of torch's bf16 hook."""
    peak, stock_peak = (count_step(record(each), each).peak for each in (case, replace_program(case, "bf16")))
    return (peak - stock_peak) * 4 * count_parameters(case.model)


def _count_calls(journal: list[Entry]) -> int:
    return (journal[-1].nanoseconds - journal[find_last(journal, "step")].nanoseconds) // CALL_NANOSECONDS["slow"]


LIMITS = (
    HostLimit(make_case("llama1b", "attach", 8, 8), 48_500, 192, 1.04, 0.85),
    HostLimit(make_case("llama1b", "hook", 8, 8), 52_500, 92, 1.09, 0.88),
    HostLimit(make_case("llama1b", "ring", 8, 8), 99_000, 368, 1.24, 0.88),
    HostLimit(make_case("llama1b", "loop", 8, 8), 41_250, 92, 1.09, 1.08),
    HostLimit(make_case("gpt2", "hook", 1, 2), 8_450, 12, 1.15, 1.02),
    HostLimit(make_case("gpt2", "attach", 8, 8), 10_400, 28, 1.26, 0.97),
    HostLimit(make_case("gpt2", "hook", 8, 8), 17_100, 24, 1.49, 1.00),
    HostLimit(make_case("resnet50", "hook", 1, 8), 5_250, 4, 1.24, 1.24),
    HostLimit(make_case("lora", "attach", 1, 8), 4_450, 4, 1.09, 1.09),
    HostLimit(make_case("lora", "hook", 1, 8), 5_700, 4, 1.11, 1.11),
)
SLOW_LINK_LIMITS = (
    (make_case("llama1b", "hook", 2, 4), "4090/25", 0.86),
    (make_case("llama1b", "ring", 2, 4), "4090/25", 0.86),
    (make_case("llama1b", "attach", 2, 4), "4090/25", 0.83),
    (make_case("llama1b", "loop", 2, 4), "4090/25", 1.09),
    (make_case("resnet50", "attach", 2, 4), "4090/25", 1.21),
    (make_case("resnet50", "attach", 8, 8), "A100/25", 0.93),
)
"""A case, a key of `MACHINES`, and the limit of `predict_step_ratio`."""
