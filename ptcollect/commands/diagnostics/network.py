"""The network checks of ``doctor``: transfers between all pairs of ranks, collectives, and ptcollect's calls."""

from __future__ import annotations

import math
import time
import warnings
from collections.abc import Callable
from contextlib import closing
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.testing import assert_close

import ptcollect as pc
from ptcollect.commands.diagnostics.finding import Finding
from ptcollect.commands.diagnostics.meeting import POLL_SECONDS, Meeting, RankReport
from ptcollect.engine.distributed.connecting import GLOO_ADVICE, GlooAttempt, await_transport
from ptcollect.engine.distributed.engine import describe_transport
from ptcollect.engine.distributed.process_groups import members_of
from ptcollect.engine.distributed.transports.choice import connect_host
from ptcollect.engine.distributed.transports.nccl import find_local_fix
from ptcollect.engine.distributed.transports.transport import Transport, first_line
from ptcollect.kernels import self_check
from ptcollect.measure.devices import get_device_id
from ptcollect.measure.tournament import schedule_round_robin

SMALL, LARGE = 8, 1 << 20  # bytes


class PairError(Exception):
    """Raised if two ranks cannot exchange data."""


# Pairs --------------------------------------------------------------------------------------------------------------


def check_pairs(meeting: Meeting, report: RankReport) -> None:
    """Send small and large messages in both directions between every pair of ranks, and fill in `report`.

    Each pair has its own group, because gloo closes all connections of a group when one wait times out. Pairs are
    tested in synchronized rounds, so that a rank that timed out on one peer is not late for the next.
    """
    rank, n = meeting.launch.rank, meeting.launch.world_size
    patience = max(2.0, meeting.timeout / 3)
    deadline = time.monotonic() + meeting.timeout
    for number, peer in enumerate(schedule_round_robin(rank, n)):
        if not meeting.wait_at_barrier(f"round {number}", 2 * patience):
            what = (
                f"rank {rank} timed out waiting for all ranks to reach round {number} of the pairwise connection checks"
            )
            fix = "a rank crashed or hangs; check the output of the ranks that did not report back"
            report.findings.append(Finding("pairs", "failed", what, fix))
            break
        if peer is None:
            continue
        pair = f"{min(rank, peer)}-{max(rank, peer)}"
        try:
            if time.monotonic() > deadline:
                raise PairError("not tried: the timeout had expired")
            report.pairs[pair] = _try_pair(meeting, peer, pair, patience)
        except PairError as error:
            report.broken_pairs[pair] = str(error)
    if report.broken_pairs or report.findings:
        meeting.store.add("broken", 1)


def _try_pair(meeting: Meeting, peer: int, pair: str, patience: float) -> dict[str, float]:
    """Return the round-trip times to `peer` in seconds, for a small and for a large message.

    Raises:
        PairError: says what failed, and in which direction.
    """
    rank = meeting.launch.rank
    deadline = time.monotonic() + patience
    pair_rank = int(rank > peer)
    try:
        gloo: Any = dist.ProcessGroupGloo(
            meeting.make_prefix_store(f"pair/{pair}"), pair_rank, 2, timedelta(seconds=patience)
        )
    except RuntimeError as error:
        raise PairError(f"no connection: {first_line(error)}") from None
    low, high = sorted((rank, peer))
    seconds: dict[str, float] = {}
    for name, size in (("warm", SMALL), *[("small", SMALL)] * 5, ("large", LARGE)):
        start = time.monotonic()
        for source, target in ((low, high), (high, low)):
            content = torch.full((size,), (source + 1) % 251, dtype=torch.uint8)
            buffer = content if rank == source else torch.zeros_like(content)
            post = gloo.send if rank == source else gloo.recv
            try:
                left = max(0.01, deadline - time.monotonic())
                post([buffer], 1 - pair_rank, 0).wait(timedelta(seconds=left))
            except RuntimeError as error:
                way = f"{size} bytes from rank {source} to rank {target}"
                raise PairError(f"{way}: {first_line(error)}") from None
            if not torch.equal(buffer, content):
                raise PairError(
                    f"{size} bytes from rank {source} to rank {target}: the received data differs from the sent data"
                )
        seconds[name] = min(time.monotonic() - start, seconds.get(name, math.inf))
    return {name: seconds[name] for name in ("small", "large")}


# All ranks ----------------------------------------------------------------------------------------------------------


def check_group(meeting: Meeting, report: RankReport, device: str, backend: str) -> None:
    """Create a process group of all ranks, then time and verify its first all-reduces and pipeline calls."""
    rank, n = meeting.launch.rank, meeting.launch.world_size
    total = float(n * (n + 1) // 2)

    def create() -> None:
        dist.init_process_group(
            backend,
            store=meeting.make_prefix_store("group"),
            rank=rank,
            world_size=n,
            timeout=timedelta(seconds=meeting.timeout),
            device_id=get_device_id(device),
        )

    def all_reduce() -> None:
        numbers = torch.full((1000,), rank + 1.0, device=device)
        dist.all_reduce(numbers)
        assert_close(numbers.cpu(), torch.full((1000,), total))

    def ring_reduce() -> None:
        tree = {"w": torch.arange(1000.0) + rank, "b": torch.tensor(rank + 1.0)}
        mean = pc.ring_reduce()({path: leaf.to(device) for path, leaf in tree.items()})
        assert_close(mean, {"w": torch.arange(1000.0) + (n - 1) / 2, "b": torch.tensor(total / n)}, check_device=False)

    steps: list[tuple[str, Callable[[], None]]] = [
        ("group", create),
        ("first all_reduce", all_reduce),
        ("second all_reduce", all_reduce),
        *([] if "gloo" in backend else [("gloo", partial(_check_gloo, meeting))]),  # otherwise the pairs have shown it
        ("first ring_reduce", ring_reduce),
        ("second ring_reduce", ring_reduce),
        ("sqrt8", partial(_check_sqrt8, rank, n, device, report)),
    ]
    for name, step in steps:
        meeting.record_current_step(name)
        start = time.monotonic()
        try:
            step()
        except Exception as error:
            report.findings.append(_describe_failure(name, rank, error, backend))
            return
        report.seconds[name] = time.monotonic() - start
    report.transport = describe_transport(None)


def _check_sqrt8(rank: int, n: int, device: str, report: RankReport) -> None:
    """Take a step of "sqrt8", which has its own communicators and kernels, and report each kernel that is not used."""
    # Equal magnitudes are encoded without loss, and random signs show a misplaced element.
    signs = torch.randn(1024 * n, generator=torch.Generator().manual_seed(0)).sign()
    grads = [(part * (rank + 1)).to(device) for part in signs.tensor_split([256])]
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "the Triton kernel")  # it becomes a finding
        mean = pc.parse("sqrt8")(grads)
    for failure in self_check.failures.values():
        cause = failure.problem.partition("\n")[0]
        what = f"rank {rank} used slower eager code, because a Triton kernel failed its check: {cause}"
        report.findings.append(Finding("kernels", "warning", what, failure.fix))
    assert_close(torch.cat(mean).cpu(), signs * (n + 1) / 2, rtol=1e-4, atol=0)


def _check_gloo(meeting: Meeting) -> None:
    """Connect as ptcollect's private group does, but give up after one timeout, where gloo would wait for five."""
    (members,) = members_of(None)
    attempt, deadline = GlooAttempt(), time.monotonic() + meeting.timeout

    def connect(has_ended: Callable[[], bool]) -> Transport:
        return connect_host(members, meeting.make_prefix_store("gloo"), has_ended, lambda: False, True, attempt)

    def check_deadline() -> None:
        if time.monotonic() > deadline:
            raise pc.PeerLostError(f"no connection within {meeting.timeout:g} s{attempt.describe_address()}")

    if members.size > 1:
        with closing(await_transport(connect, check_deadline, POLL_SECONDS)):
            meeting.wait_at_barrier("after gloo", meeting.timeout)  # a peer may still be connecting


def _describe_failure(step: str, rank: int, error: Exception, backend: str) -> Finding:
    what = f"rank {rank}: {type(error).__name__}: {first_line(error)}"
    if fix := find_local_fix(error):
        return Finding(step, "failed", what.removesuffix(f"; {fix}"), fix)
    if step == "sqrt8" and "gloo" not in backend:
        fix = (
            "unlike the earlier checks, this one uses Triton kernels, an all-to-all, and communicators within and "
            "between the nodes; try PTCOLLECT_KERNELS=0, remove NCCL_GRAPH_FILE if it is set, and read NCCL's log "
            "(NCCL_DEBUG=INFO); if a rank was still compiling, pass a longer --timeout"
        )
        return Finding(step, "failed", what, fix)
    if isinstance(error, AssertionError):
        return Finding(step, "failed", what, "versions of torch differ between ranks, or memory is faulty")
    if "gloo" not in backend:  # then no pairs were checked
        fix = f"check for a crashed rank, and read the log of {backend} (NCCL_DEBUG=INFO for NCCL)"
        # A large group connects each pair only at its first message.
        if step == "gloo" or (step == "first ring_reduce" and isinstance(error, pc.PeerLostError)):
            fix = f"a firewall or a missing route may block ptcollect's gloo group; {GLOO_ADVICE}"
        return Finding(step, "failed", what, fix)
    fix = (
        "every pair of ranks could connect earlier, so check for a crashed rank, a firewall that limits the number of "
        "connections, or a low limit on open files (ulimit -n)"
    )
    return Finding(step, "failed", what, fix)
