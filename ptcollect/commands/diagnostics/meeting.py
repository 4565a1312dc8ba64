"""Store-based coordination of the ranks in ``doctor``. Every wait has a timeout, and missing ranks are reported."""

from __future__ import annotations

import json
import time
from dataclasses import asdict, dataclass, field
from datetime import timedelta
from typing import Any

from torch.distributed.distributed_c10d import PrefixStore

from ptcollect.commands.diagnostics.facts import Facts
from ptcollect.commands.diagnostics.finding import Finding, ranks
from ptcollect.commands.diagnostics.launch import Launch, LaunchError
from ptcollect.foundation.torch_internals.groups import PatientStore

POLL_SECONDS = 0.02
GRACE_SECONDS = 2.0  # the timeout for operations that should finish at once


@dataclass
class RankReport:
    """The results of one rank's network checks; sent to rank 0 as JSON."""

    findings: list[Finding] = field(default_factory=list)
    broken_pairs: dict[str, str] = field(default_factory=dict)
    """``"low-high"`` -> what failed between these two ranks."""
    seconds: dict[str, float] = field(default_factory=dict)
    """The duration of each timed step, by name."""
    pairs: dict[str, dict[str, float]] = field(default_factory=dict)
    """``"low-high"`` -> seconds of a small round trip, and of 1 MiB both ways."""
    transport: str = ""
    """The transport that ptcollect has chosen for CPU tensors."""


@dataclass(frozen=True)
class Meeting:
    """One rank's interface for barriers and for exchanging results with the other ranks, using only the store."""

    store: Any  # a torch.distributed.Store
    launch: Launch
    timeout: float
    """Seconds that one step waits."""

    def arrive(self, facts: Facts) -> None:
        """Register this process and its `facts` in the store, even if its rank is wrong or a duplicate."""
        number = self.store.add("arrivals", 1)
        self.store.set(f"arrival/{number}", json.dumps(asdict(facts)))

    def roll_call(self) -> list[Facts]:
        """Wait for all ranks to register, and return the `Facts` of each process that does so within the timeout.

        The largest reported world size is expected. The wait is cut short if world sizes differ or a rank repeats.
        """
        deadline = time.monotonic() + self.timeout
        all_facts: list[Facts] = []
        while True:
            while len(all_facts) < self.store.add("arrivals", 0):
                key = f"arrival/{len(all_facts) + 1}"
                self.store.wait([key], timedelta(seconds=GRACE_SECONDS))
                all_facts.append(Facts(**json.loads(self.store.get(key))))
            present = {each.rank for each in all_facts}
            complete = present.issuperset(range(max((each.world_size for each in all_facts), default=1)))
            wrong = len({each.world_size for each in all_facts}) > 1 or len(present) < len(all_facts)
            if complete or time.monotonic() > deadline:
                return all_facts
            if wrong:
                deadline = min(deadline, time.monotonic() + GRACE_SECONDS)
            time.sleep(POLL_SECONDS)

    def decide(self, go: bool) -> None:
        """On rank 0, publish whether the ranks should continue with the network checks."""
        self.store.set("decision", "go" if go else "stop")

    def decision(self) -> bool:
        """Wait for rank 0's decision, and return whether to continue with the network checks.

        Raises:
            LaunchError: the decision did not arrive in time.
        """
        if not self._wait_for_key("decision", 2 * self.timeout + GRACE_SECONDS):
            what = f"rank 0 never connected; rank {self.launch.rank} waited {2 * self.timeout + GRACE_SECONDS:.0f} s"
            fix = "rank 0 was not started or exited early; check its output"
            raise LaunchError("ranks", what, fix)
        return bool(self.store.get("decision") == b"go")

    def wait_at_barrier(self, name: str, within: float) -> bool:
        """Wait at the barrier `name`, and return whether all ranks reached it in `within` seconds."""
        if self.store.add(f"together/{name}", 1) == self.launch.world_size:
            self.store.set(f"together/{name}/all", "")
        return self._wait_for_key(f"together/{name}/all", within)

    def record_current_step(self, step: str) -> None:
        """Record in the store which step this rank is starting, so that a hang can be located."""
        self.store.set(f"at/{self.launch.rank}", step)

    def report(self, report: RankReport) -> None:
        """Publish this rank's `report` in the store, for rank 0 to collect."""
        self.store.set(f"report/{self.launch.rank}", json.dumps(asdict(report)))

    def reports(self, within: float) -> tuple[dict[int, RankReport], list[Finding]]:
        """Return the reports that arrive in `within` seconds, by rank, and a failed finding for each missing one."""
        deadline = time.monotonic() + within
        received: dict[int, RankReport] = {}
        for rank in range(self.launch.world_size):
            if self._wait_for_key(f"report/{rank}", max(POLL_SECONDS, deadline - time.monotonic())):
                content = json.loads(self.store.get(f"report/{rank}"))
                findings = [Finding(**each) for each in content.pop("findings")]
                received[rank] = RankReport(findings, **content)
        silent = [rank for rank in range(self.launch.world_size) if rank not in received]
        return received, [self._describe_missing_report(rank) for rank in silent]

    def _describe_missing_report(self, rank: int) -> Finding:
        step = self.store.get(f"at/{rank}").decode() if self.store.check([f"at/{rank}"]) else "nothing yet"
        what = f"{ranks([rank])} never reported back; the last check that it started: {step}"
        return Finding(step, "failed", what, "the rank crashed or hangs in that check; see its output", fatal=True)

    def dismiss(self, code: int) -> None:
        """On rank 0, publish the exit code, and briefly keep the store alive until the other ranks have read it."""
        self.store.set("code", str(code))
        deadline = time.monotonic() + GRACE_SECONDS
        others = self.store.add("arrivals", 0) - 1
        while self.store.add("left", 0) < others and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)

    def wait_for_exit_code(self, within: float) -> int:
        """Return the exit code that rank 0 publishes, or 1 if it does not arrive in `within` seconds."""
        if not self._wait_for_key("code", within):
            return 1
        code = int(self.store.get("code"))
        self.store.add("left", 1)
        return code

    def make_prefix_store(self, name: str) -> PrefixStore:
        """Return a view of the store with the key prefix `name`, for creating a process group."""
        return PrefixStore(name, self.store)

    def _wait_for_key(self, key: str, within: float) -> bool:
        """Wait up to `within` seconds for `key` to appear in the store, and return whether it did."""
        # A blocking wait would stall a thread that is still connecting NCCL, and with it that communicator's peers.
        store = PatientStore(self.store, timedelta(seconds=within), lambda: False)
        try:
            store.wait([key])
        except RuntimeError:  # timed out, or its host is gone
            return False
        return True
