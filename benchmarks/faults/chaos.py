"""Goodput under worker failures: the fraction of all possible training steps that reach the global parameters.

`python -m benchmarks chaos --out docs/images/chaos.png` trains on digits with 8 workers, one of them at a fifth of the
speed. Every 15 seconds a worker is killed, and it is replaced 3 seconds later. The first run uses `rounds`, alongside a
reference run without failures. The second is synchronous: it averages gradients at every step, and all workers restart
from a checkpoint after a failure. With `rounds`, one replacement also takes five rounds to download the state, one
diverges, and a worker of another run tries to join. Sleeps simulate the compute time of accelerators. `--outages`
instead stops the lighthouse for 20 seconds, and later freezes a worker for as long. Needs `pip install
'.[elastic,demo]'`.
"""

from __future__ import annotations

import argparse
import functools
import hashlib
import json
import os
import secrets
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "FATAL")  # torch logs many lines when a process dies,
os.environ.setdefault("RUST_LOG", "error")  # and so does torchft

import torch
import torch.distributed as dist
from torch.func import functional_call
from torch.nn.functional import cross_entropy

import ptcollect as pc
from benchmarks import RESULTS_DIR
from benchmarks.harness.figures import machine
from benchmarks.harness.processes import fork_worker_process, free_port, kill, victims

PACE, SLOW, RESTART = 0.1, 5, 3.0  # seconds per step; slowdown of one worker; seconds until a replacement starts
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
    """One worker's model, optimizer and data for digit classification, with steps of `pace` seconds."""

    def __init__(self, seed: int, pace: float) -> None:
        self.x, self.y = digits()
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
        self.optimiser = torch.optim.AdamW(self.model.parameters(), lr=1e-3)
        self.random, self.pace, self.due = torch.Generator().manual_seed(seed), pace, time.time()

    def gradient(self) -> None:
        """Run forward and backward on a random batch, and sleep for the rest of the step time."""
        indices = torch.randint(0, 1500, (16,), generator=self.random)
        self.optimiser.zero_grad()
        cross_entropy(self.model(self.x[indices]), self.y[indices]).backward()
        self.due = max(self.due, time.time() - 2 * self.pace) + self.pace
        time.sleep(max(0.0, self.due - time.time()))

    def loss(self, params: dict[str, torch.Tensor]) -> float:
        """Return the loss of `params` on the held-out digits."""
        with torch.no_grad():
            return float(cross_entropy(functional_call(self.model, params, self.x[1500:]), self.y[1500:]))


@functools.cache
def digits() -> tuple[torch.Tensor, torch.Tensor]:
    """Return scikit-learn's 1797 digit images of 8 x 8 pixels, and their labels."""
    from sklearn.datasets import load_digits

    dataset = load_digits()
    return torch.tensor(dataset.data / 16, dtype=torch.float32), torch.tensor(dataset.target)


def warm_up() -> None:
    """Trigger all lazy imports before forking, so that import time on a busy machine does not affect the result."""
    training = Training(0, 0.0)
    training.gradient()
    training.optimiser.step()
    params = dict(training.model.named_parameters())
    pc.simulate(SYNC, [params] * 2, [SYNC.init(params)] * 2)


def save(content: Any, path: Path) -> None:
    """Write `content` atomically, so that a killed process leaves no partial file at `path`."""
    torch.save(content, path.with_suffix(".new"))
    path.with_suffix(".new").replace(path)


def list_step_times(n: int) -> list[float]:
    """Return the seconds per step of each worker; the last worker is slower."""
    return [PACE] * (n - 1) + [SLOW * PACE]


# With rounds --------------------------------------------------------------------------------------------------------

TOKEN = secrets.token_hex()  # the forked workers inherit it
HOUSE = """
import time
from torchft.coordination import LighthouseServer
server = LighthouseServer(
    bind="127.0.0.1:{}", min_replicas=1, join_timeout_ms=3000, heartbeat_timeout_ms=1500, quorum_tick_ms=50)
time.sleep(10000)
"""


class Watched:
    """Wraps the membership service of `pc.rounds` to log each training state that this worker offers for download."""

    def __init__(self, crew: Any, training: Training, note: Callable[..., None]) -> None:
        self.ask, self.fetch, self.close, self._crew = crew.ask, crew.fetch, crew.close, crew
        self._training, self._note = training, note

    def serve(self, payload: dict[str, Any]) -> str:
        """Log the digest and loss of the global parameters in `payload`, and forward it to the wrapped service."""
        anchor = payload["state"]["diloco"]["anchor"]
        content = b"".join(leaf.numpy().tobytes() for leaf in anchor.values())
        digest, loss = hashlib.blake2b(content, digest_size=8).hexdigest(), self._training.loss(anchor)
        self._note(event="bits", round=payload["state"]["step"], bits=digest, loss=loss)
        return self._crew.serve(payload)


def train_with_rounds(
    who: int, n: int, address: str, every: float, end: float, log: Path, *, new: bool, mishap: str
) -> None:
    """Train one worker with `pc.rounds` until the time `end`, with an outer step every `every` seconds."""

    def log_event(**event: Any) -> None:
        with log.open("a") as lines:
            lines.write(json.dumps({"at": time.time(), "who": who, **event}) + "\n")

    training, steps = Training(os.getpid(), list_step_times(n)[who]), 0
    optimizer_path = log.with_name(f"optimiser {who}.pt")  # a fresh optimizer would perturb all parameters at first
    if not new and optimizer_path.exists():
        training.optimiser.load_state_dict(torch.load(optimizer_path, weights_only=True))
    connect = partial(pc.lighthouse, address, host="127.0.0.1", token=TOKEN)
    crew = Watched(connect(name=str(who)), training, log_event)
    if mishap == "slow download":
        load = torch.load
        torch.load = lambda *args, **options: time.sleep(5 * every) or load(*args, **options)
    if mishap == "stranger":  # resumed from the wrong checkpoint, and then started again without it
        foreign = SYNC.init(training.model) | {"step": 10**6}
        try:
            pc.rounds(SYNC, training.model, connect(name="stranger"), state=foreign)
        except pc.PipelineError:
            log_event(event="refused")
    rounds = pc.rounds(SYNC, training.model, crew, every=every, new=new, log=lambda event: log_event(**event))
    while time.time() < end:
        training.gradient()
        training.optimiser.param_groups[0]["lr"] = 1.0 if mishap == "diverges" and 50 <= steps < 60 else 1e-3
        training.optimiser.step()
        rounds.step()
        steps += 1
        if steps % 10 == 0:
            save(training.optimiser.state_dict(), optimizer_path)
    log_event(event="end")


def start_lighthouse(port: int) -> subprocess.Popen[bytes]:
    """Start a lighthouse server in a separate process, so that forked workers do not inherit its threads."""
    return subprocess.Popen([sys.executable, "-c", HOUSE.format(port)], stderr=subprocess.DEVNULL)


def chaos_with_rounds(
    n: int, seconds: float, kill_every: float, folder: Path, *, outages: bool = False
) -> dict[str, Any]:
    """Train with `pc.rounds` while injecting failures; return the goodput, loss, failure statistics and event log."""
    port = free_port()
    lighthouse = start_lighthouse(port)
    address = f"http://127.0.0.1:{port}"
    log, every = folder / f"rounds{kill_every}.jsonl", 2.0
    log.touch()
    begin = time.time() + 2
    end = begin + seconds

    def start(who: int, *, new: bool, wait: float = 0.0, mishap: str = "") -> int:
        return fork_worker_process(
            lambda: train_with_rounds(who, n, address, every, end, log, new=new, mishap=mishap), wait
        )

    processes = [start(who, new=True) for who in range(n)]
    killed = []
    if outages:
        time.sleep(max(0.0, begin + seconds / 4 - time.time()))
        kill(lighthouse.pid)
        time.sleep(AWAY)
        lighthouse = start_lighthouse(port)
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
    lighthouse.kill()
    lighthouse.wait()
    events = [json.loads(line) for line in log.read_text().splitlines()]
    bits, losses = defaultdict(set), dict[int, float]()
    for event in events:
        if event["event"] == "bits":
            bits[event["round"]].add(event["bits"])
            losses[event["round"]] = event["loss"]
    useful = sum(event["weight"] for event in events if event["event"] == "round")
    return {
        "goodput": useful / sum(seconds / pace for pace in list_step_times(n)),
        "loss": statistics.mean(losses[each] for each in sorted(losses)[-10:]),  # a single round is noisy
        "rounds": len(bits),
        "with other bits": sum(len(each) > 1 for each in bits.values()),
        "hung": n - sum(event["event"] == "end" for event in events),
        "rounds until a newcomer is in one": max(list_join_delays(events), default=0),
        "strangers refused": sum(event["event"] == "refused" for event in events),
        "updates left out": sum(event.get("reset", False) for event in events),
        "longest download": max((event["seconds"] for event in events if event["event"] == "joined"), default=0),
        "killed": killed,
        "events": [{**event, "at": event["at"] - begin} for event in events],
    }


def list_join_delays(events: list[dict[str, Any]]) -> list[int]:
    """Return how many outer steps each new worker took to join.

    The count runs from the outer step whose state the worker downloaded to the first one in which it took part.
    """
    delays, joined = [], dict[int, int]()
    for event in events:
        if event["event"] == "joined":
            joined[event["who"]] = event["round"]
        elif event["event"] == "round" and event["who"] in joined:
            delays.append(event["round"] - joined.pop(event["who"]))
    return delays


# Synchronous baseline -----------------------------------------------------------------------------------------------


def train_synchronously(who: int, n: int, port: int, end: float, checkpoint: Path) -> None:
    """Resume one worker from the last checkpoint, and train with gradient averaging at every step until `end`."""
    training, steps = Training(os.getpid(), list_step_times(n)[who]), 0
    if checkpoint.exists():
        saved = torch.load(checkpoint, weights_only=True)
        training.model.load_state_dict(saved["model"])
        training.optimiser.load_state_dict(saved["optimiser"])
        steps = saved["steps"]
    rendezvous = f"tcp://127.0.0.1:{port}"
    dist.init_process_group("gloo", init_method=rendezvous, rank=who, world_size=n, timeout=timedelta(seconds=20))
    while time.time() < end:
        training.gradient()
        pc.sync_grads(pc.chain(pc.bucketize(), pc.ring_reduce()), training.model)
        training.optimiser.step()
        steps += 1
        if who == 0 and steps % 10 == 0:
            state = {"model": training.model.state_dict(), "optimiser": training.optimiser.state_dict(), "steps": steps}
            save(state, checkpoint)


def run_synchronous_chaos(n: int, seconds: float, kill_every: float, folder: Path) -> dict[str, Any]:
    """Return the goodput of synchronous training, in which all workers restart from a checkpoint after each failure."""
    checkpoint = folder / "checkpoint.pt"
    begin = time.time() + 2
    end = begin + seconds

    def start_all(wait: float) -> list[int]:
        port = free_port()
        return [
            fork_worker_process(lambda who=who: train_synchronously(who, n, port, end, checkpoint), wait)
            for who in range(n)
        ]

    processes = start_all(0.0)
    for _ in victims(n, begin, end, kill_every):
        for process in processes:
            kill(process)
        processes = start_all(RESTART)
    time.sleep(max(0.0, end - time.time()))
    for process in processes:
        kill(process)
    steps = torch.load(checkpoint, weights_only=True)["steps"] if checkpoint.exists() else 0
    return {"goodput": n * steps / sum(seconds / pace for pace in list_step_times(n))}


# Plot ---------------------------------------------------------------------------------------------------------------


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
    below.axhline(
        15 * sum(1 / pace for pace in list_step_times(n)), color="grey", linestyle="--", label="ideal throughput"
    )
    below.set(xlabel="time (s)", ylabel="committed\nsteps per 15 s")
    picture.legend(loc="outside lower center", ncols=4, frameon=False)
    picture.savefig(path)


def main() -> None:
    """Run fault-tolerant and synchronous training, print their goodput, and optionally plot the fault-tolerant run."""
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
    with tempfile.TemporaryDirectory() as name, tempfile.TemporaryDirectory() as reference_folder:
        shape = options.processes, options.seconds, options.kill_every, Path(name)
        undisturbed = Path(reference_folder, "loss.json")

        def run_without_failures() -> None:
            report = chaos_with_rounds(options.processes, options.seconds, 0.0, Path(reference_folder))
            undisturbed.write_text(json.dumps(report["loss"]))

        reference_pid = fork_worker_process(run_without_failures, 0.0)
        report = chaos_with_rounds(*shape, outages=options.outages)
        os.waitpid(reference_pid, 0)
        report["loss over that of the undisturbed run"] = report["loss"] / json.loads(undisturbed.read_text())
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
            f"rounds   {report['goodput']:6.1%} of all steps are in the common parameters; "
            f"{len(report['killed'])} deaths, " + ", ".join(f"{key} {report[key]:.4g}" for key in shown)
        )
        if not options.only_rounds and not options.outages:
            result["goodput in step"] = run_synchronous_chaos(*shape)["goodput"]
            print(f"in step  {result['goodput in step']:6.1%}")
    if options.out:
        result |= {key: value for key, value in report.items() if key != "events"}
        (RESULTS_DIR / "chaos.json").write_text(json.dumps(result, indent=1) + "\n")
        draw(report, options.processes, options.seconds, options.out)


if __name__ == "__main__":
    main()
