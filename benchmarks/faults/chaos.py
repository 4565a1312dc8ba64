"""Training while processes die: what share of all steps ends up in the common parameters.

`python -m benchmarks chaos --out docs/images/chaos.png` trains on digits with 8 processes, one of them at a fifth of
the speed. Every 15 seconds one is killed; a new one comes 3 seconds later. First with `rounds`, and beside it the same
where nobody dies; then in step: gradients averaged at every step, and all begin again from a checkpoint when one dies.
With `rounds`, one replacement also downloads for five rounds, one diverges, and a process of another run arrives.
Steps are sleeps, as if accelerators computed. `--outages` instead takes the lighthouse away for 20 seconds, and later
freezes a process for as long. Needs `pip install '.[elastic,demo]'`.
"""

from __future__ import annotations

import argparse
import functools
import hashlib
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "FATAL")  # it prints pages where processes die,
os.environ.setdefault("RUST_LOG", "error")  # and so does torchft

import torch
import torch.distributed as dist
from torch.func import functional_call
from torch.nn.functional import cross_entropy

import ptcollect as pc
from benchmarks import RESULTS_DIR
from benchmarks.harness.figures import machine
from benchmarks.harness.processes import forked, free_port, kill, victims

PACE, SLOW, RESTART = 0.1, 5, 3.0  # seconds of a step; how much slower one process is; seconds until a new one comes
AWAY = 20.0  # seconds of an outage
MISHAPS = {2: "slow download", 4: "diverges", 6: "stranger"}  # by the number of deaths so far
SYNC = pc.chain(
    pc.diloco(1, outer=pc.nesterov(0.7, momentum=0.5)),
    pc.error_feedback(),
    pc.bucketize(),
    pc.compress("int8"),
    pc.all_to_all_avg(),
)


class Training:
    """A small network on digits, one step at a time."""

    def __init__(self, seed: int, pace: float) -> None:
        self.x, self.y = digits()
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
        self.optimiser = torch.optim.AdamW(self.model.parameters(), lr=1e-3)
        self.random, self.pace, self.due = torch.Generator().manual_seed(seed), pace, time.time()

    def gradient(self) -> None:
        """Forward and backward on a batch, in the time that a step takes."""
        chosen = torch.randint(0, 1500, (16,), generator=self.random)
        self.optimiser.zero_grad()
        cross_entropy(self.model(self.x[chosen]), self.y[chosen]).backward()
        self.due = max(self.due, time.time() - 2 * self.pace) + self.pace
        time.sleep(max(0.0, self.due - time.time()))

    def loss(self, params: dict[str, torch.Tensor]) -> float:
        """Of `params`, on digits that nobody trains on."""
        with torch.no_grad():
            return float(cross_entropy(functional_call(self.model, params, self.x[1500:]), self.y[1500:]))


@functools.cache
def digits() -> tuple[torch.Tensor, torch.Tensor]:
    """1797 pictures of 8 x 8 numbers, and what they show."""
    from sklearn.datasets import load_digits

    found = load_digits()
    return torch.tensor(found.data / 16, dtype=torch.float32), torch.tensor(found.target)


def warm_up() -> None:
    """Import all that training needs, before processes are forked: a loaded machine is not to decide the result."""
    training = Training(0, 0.0)
    training.gradient()
    training.optimiser.step()
    params = dict(training.model.named_parameters())
    pc.simulate(SYNC, [params] * 2, [SYNC.init(params)] * 2)


def save(content: Any, path: Path) -> None:
    """Whole or not at all, whenever this process dies."""
    torch.save(content, path.with_suffix(".new"))
    path.with_suffix(".new").replace(path)


def paces(n: int) -> list[float]:
    """Seconds of a step, by process."""
    return [PACE] * (n - 1) + [SLOW * PACE]


# With rounds --------------------------------------------------------------------------------------------------------

HOUSE = """
import time
from torchft.coordination import LighthouseServer
server = LighthouseServer(
    bind="127.0.0.1:{}", min_replicas=1, join_timeout_ms=3000, heartbeat_timeout_ms=1500, quorum_tick_ms=50)
time.sleep(10000)
"""


class Watched:
    """A crew that notes what its process serves."""

    def __init__(self, crew: Any, training: Training, note: Callable[..., None]) -> None:
        self.ask, self.fetch, self.close, self._crew = crew.ask, crew.fetch, crew.close, crew
        self._training, self._note = training, note

    def serve(self, payload: dict[str, Any]) -> str:
        """Pass it on, with a digest and the loss of the parameters in the log."""
        anchor = payload["state"]["diloco"]["anchor"]
        content = b"".join(leaf.numpy().tobytes() for leaf in anchor.values())
        digest, loss = hashlib.blake2b(content, digest_size=8).hexdigest(), self._training.loss(anchor)
        self._note(event="bits", round=payload["state"]["step"], bits=digest, loss=loss)
        return self._crew.serve(payload)


def in_rounds(who: int, n: int, address: str, every: float, end: float, log: Path, *, new: bool, mishap: str) -> None:
    """Train until `end`, in a round every so many seconds."""

    def note(**event: Any) -> None:
        with log.open("a") as lines:
            lines.write(json.dumps({"at": time.time(), "who": who, **event}) + "\n")

    training, steps = Training(os.getpid(), paces(n)[who]), 0
    kept = log.with_name(f"optimiser {who}.pt")  # an empty one would shake all parameters in its first steps
    if not new and kept.exists():
        training.optimiser.load_state_dict(torch.load(kept, weights_only=True))
    crew = Watched(pc.lighthouse(address, name=str(who), host="127.0.0.1"), training, note)
    if mishap == "slow download":
        load = torch.load
        torch.load = lambda *args, **options: time.sleep(5 * every) or load(*args, **options)
    if mishap == "stranger":  # resumed from the wrong checkpoint, and then started again without it
        foreign = SYNC.init(training.model) | {"step": 10**6}
        try:
            pc.rounds(SYNC, training.model, pc.lighthouse(address, name="stranger", host="127.0.0.1"), state=foreign)
        except pc.PipelineError:
            note(event="refused")
    rounds = pc.rounds(SYNC, training.model, crew, every=every, new=new, log=lambda event: note(**event))
    while time.time() < end:
        training.gradient()
        training.optimiser.param_groups[0]["lr"] = 1.0 if mishap == "diverges" and 50 <= steps < 60 else 1e-3
        training.optimiser.step()
        rounds.step()
        steps += 1
        if steps % 10 == 0:
            save(training.optimiser.state_dict(), kept)
    note(event="end")


def started_house(port: int) -> subprocess.Popen[bytes]:
    """A lighthouse in a process of its own: those that are forked must not inherit its threads."""
    return subprocess.Popen([sys.executable, "-c", HOUSE.format(port)], stderr=subprocess.DEVNULL)


def chaos_with_rounds(
    n: int, seconds: float, kill_every: float, folder: Path, *, outages: bool = False
) -> dict[str, Any]:
    """Goodput, loss and what happened."""
    port = free_port()
    house = started_house(port)
    address = f"http://127.0.0.1:{port}"
    log, every = folder / f"rounds{kill_every}.jsonl", 2.0
    log.touch()
    begin = time.time() + 2
    end = begin + seconds

    def start(who: int, *, new: bool, wait: float = 0.0, mishap: str = "") -> int:
        return forked(lambda: in_rounds(who, n, address, every, end, log, new=new, mishap=mishap), wait)

    processes = [start(who, new=True) for who in range(n)]
    killed = []
    if outages:
        time.sleep(max(0.0, begin + seconds / 4 - time.time()))
        kill(house.pid)
        time.sleep(AWAY)
        house = started_house(port)
        time.sleep(max(0.0, begin + seconds / 2 - time.time()))
        os.kill(processes[1], signal.SIGSTOP)
        time.sleep(AWAY)
        os.kill(processes[1], signal.SIGCONT)
        kill_every = 0.0
    for who in victims(n, begin, end, kill_every):
        kill(processes[who])
        killed.append((time.time() - begin, who))
        processes[who] = start(who, new=False, wait=RESTART, mishap=MISHAPS.get(len(killed), ""))
    time.sleep(max(0.0, end + 5 - time.time()))
    for process in processes:
        kill(process)
    house.kill()
    house.wait()
    events = [json.loads(line) for line in log.read_text().splitlines()]
    bits, losses = defaultdict(set), dict[int, float]()
    for event in events:
        if event["event"] == "bits":
            bits[event["round"]].add(event["bits"])
            losses[event["round"]] = event["loss"]
    useful = sum(event["weight"] for event in events if event["event"] == "round")
    return {
        "goodput": useful / sum(seconds / pace for pace in paces(n)),
        "loss": statistics.mean(losses[each] for each in sorted(losses)[-10:]),  # one round's alone is noisy
        "rounds": len(bits),
        "with other bits": sum(len(each) > 1 for each in bits.values()),
        "hung": n - sum(event["event"] == "end" for event in events),
        "rounds until a newcomer is in one": max(waits(events), default=0),
        "strangers refused": sum(event["event"] == "refused" for event in events),
        "updates left out": sum(event.get("reset", False) for event in events),
        "longest download": max((event["seconds"] for event in events if event["event"] == "joined"), default=0),
        "killed": killed,
        "events": [{**event, "at": event["at"] - begin} for event in events],
    }


def waits(events: list[dict[str, Any]]) -> list[int]:
    """How many rounds after that whose state it took a newcomer was in one itself."""
    found, joined = [], dict[int, int]()
    for event in events:
        if event["event"] == "joined":
            joined[event["who"]] = event["round"]
        elif event["event"] == "round" and event["who"] in joined:
            found.append(event["round"] - joined.pop(event["who"]))
    return found


# In step ------------------------------------------------------------------------------------------------------------


def in_step(who: int, n: int, port: int, end: float, checkpoint: Path) -> None:
    """Average gradients at every step, from the last checkpoint on."""
    training, steps = Training(os.getpid(), paces(n)[who]), 0
    if checkpoint.exists():
        saved = torch.load(checkpoint, weights_only=True)
        training.model.load_state_dict(saved["model"])
        training.optimiser.load_state_dict(saved["optimiser"])
        steps = saved["steps"]
    meeting_point = f"tcp://127.0.0.1:{port}"
    dist.init_process_group("gloo", init_method=meeting_point, rank=who, world_size=n, timeout=timedelta(seconds=20))
    while time.time() < end:
        training.gradient()
        pc.sync_grads(pc.chain(pc.bucketize(), pc.ring_reduce()), training.model)
        training.optimiser.step()
        steps += 1
        if who == 0 and steps % 10 == 0:
            whole = {"model": training.model.state_dict(), "optimiser": training.optimiser.state_dict(), "steps": steps}
            save(whole, checkpoint)


def chaos_in_step(n: int, seconds: float, kill_every: float, folder: Path) -> dict[str, Any]:
    """Goodput of the same processes."""
    checkpoint = folder / "checkpoint.pt"
    begin = time.time() + 2
    end = begin + seconds

    def start_all(wait: float) -> list[int]:
        port = free_port()
        return [forked(lambda who=who: in_step(who, n, port, end, checkpoint), wait) for who in range(n)]

    processes = start_all(0.0)
    for _ in victims(n, begin, end, kill_every):
        for process in processes:
            kill(process)
        processes = start_all(RESTART)
    time.sleep(max(0.0, end - time.time()))
    for process in processes:
        kill(process)
    steps = torch.load(checkpoint, weights_only=True)["steps"] if checkpoint.exists() else 0
    return {"goodput": n * steps / sum(seconds / pace for pace in paces(n))}


# Picture ------------------------------------------------------------------------------------------------------------


def draw(found: dict[str, Any], n: int, seconds: float, path: Path) -> None:
    """Plot each worker's outer steps, failures and joins, and the committed steps over time."""
    from ptcollect.foundation.plotting import figure

    picture = figure(9, 4)
    axes, below = picture.subplots(2, sharex=True, height_ratios=[3, 1])
    rounds = [event for event in found["events"] if event["event"] == "round"]
    joins = [event for event in found["events"] if event["event"] == "joined"]
    failures = [{"at": at, "who": who} for at, who in found["killed"]]
    for label, events, marker, color, size in (
        ("outer step", rounds, "|", "tab:blue", 12),
        ("worker killed", failures, "x", "tab:red", 6),
        ("joined with a peer's state", joins, "o", "tab:green", 4),
    ):
        times = [event["at"] for event in events]
        workers = [event["who"] for event in events]
        axes.plot(times, workers, marker, color=color, markersize=size, label=label)
    axes.set(xlim=(0, seconds), yticks=range(n), ylabel="worker")
    axes.set_title(f"Fault-tolerant DiLoCo: {found['goodput']:.0%} goodput with {len(failures)} worker failures")
    below.hist(
        [event["at"] for event in rounds],
        weights=[event["weight"] for event in rounds],
        bins=[15.0 * i for i in range(int(seconds / 15) + 1)],
    )
    below.axhline(15 * sum(1 / pace for pace in paces(n)), color="grey", linestyle="--", label="ideal throughput")
    below.set(xlabel="time (s)", ylabel="committed\nsteps per 15 s")
    picture.legend(loc="outside lower center", ncols=4, frameon=False)
    picture.savefig(path)


def main() -> None:
    """Run both, print them, and draw the first."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--processes", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=180.0, help="of each run")
    parser.add_argument("--kill-every", type=float, default=15.0, help="seconds; 0: nobody dies")
    parser.add_argument("--outages", action="store_true", help="in place of deaths; only with rounds")
    parser.add_argument("--only-rounds", action="store_true", help="leave out the run in step")
    parser.add_argument("--out", type=Path, help="where to draw it; also records results/chaos.json")
    options = parser.parse_args()
    result = {"machine": machine("machine"), "pipeline": repr(SYNC)}
    warm_up()
    with tempfile.TemporaryDirectory() as name, tempfile.TemporaryDirectory() as calm:
        shape = options.processes, options.seconds, options.kill_every, Path(name)
        undisturbed = Path(calm, "loss.json")

        def nobody_dies() -> None:
            found = chaos_with_rounds(options.processes, options.seconds, 0.0, Path(calm))
            undisturbed.write_text(json.dumps(found["loss"]))

        beside = forked(nobody_dies, 0.0)
        found = chaos_with_rounds(*shape, outages=options.outages)
        os.waitpid(beside, 0)
        found["loss over that of the undisturbed run"] = found["loss"] / json.loads(undisturbed.read_text())
        shown = (
            "rounds",
            "with other bits",
            "hung",
            "strangers refused",
            "updates left out",
            "longest download",
            "rounds until a newcomer is in one",
            "loss over that of the undisturbed run",
        )
        print(
            f"rounds   {found['goodput']:6.1%} of all steps are in the common parameters; "
            f"{len(found['killed'])} deaths, " + ", ".join(f"{key} {found[key]:.4g}" for key in shown)
        )
        if not options.only_rounds and not options.outages:
            result["goodput in step"] = chaos_in_step(*shape)["goodput"]
            print(f"in step  {result['goodput in step']:6.1%}")
    if options.out:
        result |= {key: value for key, value in found.items() if key != "events"}
        (RESULTS_DIR / "chaos.json").write_text(json.dumps(result, indent=1) + "\n")
        draw(found, options.processes, options.seconds, options.out)


if __name__ == "__main__":
    main()
