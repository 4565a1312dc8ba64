"""Runs all checks of the ``doctor`` command on each rank, and summarizes their results on rank 0."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import torch.distributed as dist

from ptcollect.commands.diagnostics.agreement import CHECKS, alone
from ptcollect.commands.diagnostics.facts import Facts
from ptcollect.commands.diagnostics.finding import Finding
from ptcollect.commands.diagnostics.launch import Launch
from ptcollect.commands.diagnostics.meeting import POLL_SECONDS, Meeting, RankReport
from ptcollect.commands.diagnostics.network import LARGE, check_group, check_pairs

STEPS = 12  # how many timeouts an examination can last at most, if everything that can hang does

TIMED = {
    "group": "created in {group:.0f} ms",
    "all_reduce": "first {first all_reduce:.1f} ms, second {second all_reduce:.1f} ms; the values are correct",
    "ring_reduce": "first {first ring_reduce:.1f} ms, second {second ring_reduce:.1f} ms; the values are correct",
    "sqrt8": "first step {sqrt8:.1f} ms, with its connections and kernels; the mean is correct",
}
"""The message template of each timed check, filled in with the slowest rank's times."""


@dataclass(frozen=True)
class Examination:
    """The results of ``doctor`` that rank 0 collects: the findings, and each rank's facts and network report."""

    findings: list[Finding]
    facts: list[Facts] = field(default_factory=list)
    reports: dict[int, RankReport] = field(default_factory=dict)

    @property
    def code(self) -> int:
        """The exit code: 1 if any check failed."""
        return int(any(finding.bad for finding in self.findings))


def examine(store: Any, launch: Launch, facts: Facts, timeout: float) -> tuple[Meeting, Examination | None]:
    """Run all checks; all ranks must call this. Only rank 0 gets the result, and must then call `Meeting.dismiss`.

    Raises:
        LaunchError: this rank cannot reach the others.
    """
    meeting = Meeting(store, launch, timeout)
    meeting.arrive(facts)
    if launch.rank != 0:
        if meeting.decision():
            meeting.report(_check_network(meeting, facts))
        return meeting, None
    all_facts = sorted(meeting.roll_call(), key=lambda each: each.rank)
    findings = [finding for check in CHECKS for finding in check(all_facts)]
    if launch.alone:
        findings.insert(0, alone())
    can_continue = not any(finding.fatal for finding in findings)
    meeting.decide(can_continue)
    if not can_continue:
        return meeting, Examination(findings, all_facts)
    meeting.report(_check_network(meeting, facts))
    reports, silent = meeting.reports(timeout)
    return meeting, Examination([*findings, *silent, *_summarize_reports(all_facts, reports)], all_facts, reports)


def _check_network(meeting: Meeting, facts: Facts) -> RankReport:
    report = RankReport()
    meeting.record_current_step("pairs")
    if "gloo" in facts.backend:  # otherwise the private group finds its own address, which check_group tries
        check_pairs(meeting, report)
    is_healthy = not report.broken_pairs and not report.findings
    # A rank that has already found a problem enters the barrier, but does not wait in it.
    all_arrived = meeting.wait_at_barrier("after pairs", meeting.timeout if is_healthy else POLL_SECONDS)
    if all_arrived and not meeting.store.add("broken", 0):
        check_group(meeting, report, facts.device, facts.backend)
    if dist.is_initialized():
        with suppress(RuntimeError):
            dist.destroy_process_group()
    return report


def _summarize_reports(facts: Sequence[Facts], reports: dict[int, RankReport]) -> list[Finding]:
    """Merge the network reports of all ranks into findings, one per topic."""
    findings = _summarize_pairs(facts, reports)
    findings += dict.fromkeys(finding for report in reports.values() for finding in report.findings)
    seconds = [report.seconds for report in reports.values()]
    slowest = {step: 1e3 * max(each[step] for each in seconds) for step in set.intersection(*map(set, seconds))}
    for name, text in TIMED.items():
        with suppress(KeyError):  # some rank did not reach this check
            findings.append(Finding(name, "ok", text.format_map(slowest)))
    if transport := reports[min(reports)].transport:
        findings.append(Finding("transport", "ok", f"CPU tensors use {transport}"))
    return findings


def _summarize_pairs(facts: Sequence[Facts], reports: dict[int, RankReport]) -> list[Finding]:
    bound = {each.rank: each.bound for each in facts}
    findings = []
    broken = {pair: why for report in reports.values() for pair, why in report.broken_pairs.items()}
    for pair, why in sorted(broken.items()):
        low, high = map(int, pair.split("-"))
        what = f"ranks {low} and {high} ({bound[low]} and {bound[high]}): {why}"
        fix = (
            "check for a firewall or a missing route between these two hosts (ports are chosen at random, so open all "
            "of them); if their interfaces are in different networks, set GLOO_SOCKET_IFNAME to one on a shared network"
        )
        if why.startswith("not tried"):
            fix = "the checks of earlier pairs used up the timeout; pass a longer --timeout"
        findings.append(Finding("pairs", "failed", what, fix))
    good = {pair: times for report in reports.values() for pair, times in report.pairs.items() if pair not in broken}
    if good and not broken:
        latency, at = max((times["small"], pair) for pair, times in good.items())
        large, slowest = max((times["large"] / 2, pair) for pair, times in good.items())
        what = (
            f"all {len(good)} can send and receive; slowest: {latency * 1e6:.0f} us for an 8-byte round trip "
            f"({at}), {LARGE / large / 1e6:.0f} MB/s at 1 MiB ({slowest})"
        )
        findings.append(Finding("pairs", "ok", what))
    return findings
