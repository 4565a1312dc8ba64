"""`examples/finetune.py` under torchrun on two nodes: resuming after SIGKILL, and the bytes between the nodes.

A node is a network namespace behind 1 Gbit/s, with an output folder of its own. Needs root; starts torchrun 26 times.

Kills: with one rank a node, a run is killed ten times and restarted, keeping one checkpoint. Its final weights on both
nodes must equal those of an uninterrupted run bitwise. A kill counts as during a save if it leaves the marker of an
incomplete checkpoint on a killed node. If only one node is killed, the other must exit by itself.

Traffic: with two ranks a node, DiLoCo and `--nodes`, each node's interface counter must be within 10 % of the plan
for two ranks, because a node's ranks divide the traffic. The difference of two runs of different length removes
start-up and the final average.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch

import ptcollect as pc
from benchmarks import RESULTS_DIR, ROOT, netlab
from benchmarks.harness.figures import machine
from benchmarks.harness.tiny_model import write_model, write_text

EXAMPLE = ROOT / "examples" / "finetune.py"
NODES, RATE, TIMEOUT = (0, 1), "1gbit", 180
WIDTH, LENGTH, BATCH = 128, 16, 4
TOKENS = 25 * len(NODES) * BATCH * LENGTH  # 25 steps an epoch: runs resume both within epochs and between them
EVERY = 7  # most checkpoints fall between rounds, where the ranks' weights differ
DILOCO = f"recipes.diloco({EVERY})"
KILLS, KILLS_IN_SAVES, SAVE_STEPS = 10, 6, 10
STRIDE = 3 * SAVE_STEPS  # steps per kill, so that each launch completes a checkpoint
STEPS = (KILLS + 1) * STRIDE
SHORT, LONG = 2 * EVERY, 22 * EVERY

Process = subprocess.Popen[bytes]


@dataclass(frozen=True)
class Kill:
    """A scheduled SIGKILL of all processes on `nodes`.

    The signal is sent `delay` seconds after the checkpoint of `step` is complete. With `aims_at_save`, the delay counts
    from the start of the save instead.
    """

    step: int
    aims_at_save: bool
    delay: float
    nodes: tuple[int, ...]


@dataclass(frozen=True)
class Run:
    """One training run under torchrun, including its restarts. The folder `inputs` holds the model and the text."""

    network: netlab.Network
    inputs: Path
    name: str
    options: Sequence[str]
    ranks_per_node: int = 1
    program: Sequence[str | Path] = (EXAMPLE,)
    """What torchrun starts. It takes the example's arguments, of which `options` override the defaults."""
    timeout: float = TIMEOUT

    def get_output(self, node: int) -> Path:
        return self.inputs / f"{self.name}-node{node}"

    def get_log(self, node: int) -> Path:
        return self.inputs / f"{self.name}-node{node}.log"

    def start_node(self, node: int) -> Process:
        # torchrun starts each rank in a session of its own; a PID namespace ends them all at once, also if we die.
        isolation = "setpriv --pdeathsig KILL unshare --pid --mount-proc --kill-child"
        # The kernel kills the others only after freeing the first process, which for torchrun takes longer than a save.
        shell = ["sh", "-c", '"$@"; exit $?', "sh"]
        torchrun = (
            f"-m torch.distributed.run --nnodes {len(NODES)} --node-rank {node} --nproc-per-node {self.ranks_per_node} "
            f"--master-addr {self.network.address} --master-port {self.network.port}"
        )
        command = [*self.network.prefixes[node], *isolation.split(), *shell, sys.executable, *torchrun.split()]
        command += [*self.program, self.inputs / "text.txt", "--model", self.inputs / "model"]
        command += ["--output", self.get_output(node), f"--length={LENGTH}", f"--batch-size={BATCH}", "--lr=1e-3"]
        environment = os.environ | {
            "GLOO_SOCKET_IFNAME": self.network.interface,
            "OMP_NUM_THREADS": "1",
            "CUDA_VISIBLE_DEVICES": "",
            "HF_HUB_OFFLINE": "1",
            "PYTHONPATH": str(ROOT),
            "TMPDIR": str(self.inputs),  # a killed torchrun leaves its folder behind
        }
        with self.get_log(node).open("w") as log:
            return subprocess.Popen([*command, *self.options], env=environment, stdout=log, stderr=log)

    @contextmanager
    def launch_nodes(self) -> Iterator[list[Process]]:
        processes = [self.start_node(node) for node in NODES]
        try:
            yield processes
        finally:
            kill_nodes(processes)

    def wait_until(self, condition: Callable[[], bool], processes: Sequence[Process], interval: float) -> None:
        """Poll `condition`; raise with the logs if a node fails or the time is up."""
        deadline = time.monotonic() + self.timeout
        while not condition():
            if any(process.poll() for process in processes) or time.monotonic() > deadline:
                logs = "".join(f"\n--- node {node}\n{self.get_log(node).read_text()[-4000:]}" for node in NODES)
                raise netlab.NetlabError(f"{self.name} failed, or took over {self.timeout} s:{logs}")
            time.sleep(interval)

    def train_to_end(self) -> None:
        with self.launch_nodes() as processes:
            self.wait_until(lambda: all(process.poll() == 0 for process in processes), processes, 0.1)

    def train_until_killed(self, kill: Kill) -> dict[str, Any]:
        """Launch training, kill nodes as `kill` specifies, and report the timing and the files left on disk."""
        watched = self.get_output(kill.nodes[0])
        with self.launch_nodes() as processes:
            self.wait_until(lambda: find_newest_step(watched) >= kill.step, processes, 0.002)
            if not kill.aims_at_save:
                self.wait_until(lambda: not is_saving(watched), processes, 0.002)
            time.sleep(kill.delay)
            kill_nodes([processes[node] for node in kill.nodes])
            killed_at = time.monotonic()
            self.wait_until(lambda: all(process.poll() is not None for process in processes), [], 0.05)
        return {
            **asdict(kill),
            "launched_from_step": self.read_resumed_step(),
            "during_save": any(is_saving(self.get_output(node)) for node in kill.nodes),
            "seconds_until_all_exited": round(time.monotonic() - killed_at, 2),
            "left_on_disks": [sorted(path.name for path in self.get_output(node).iterdir()) for node in NODES],
        }

    def read_resumed_step(self) -> int:
        match = re.search(r"Resuming from .*checkpoint-(\d+)", self.get_log(0).read_text())
        return int(match[1]) if match else 0

    def read_weights(self) -> list[bytes]:
        return [(self.get_output(node) / "model.safetensors").read_bytes() for node in NODES]


def kill_nodes(processes: Sequence[Process]) -> None:
    """Kill the first process of each node's PID namespace, and wait until the kernel has ended the others."""
    for process in processes:
        if process.poll() is None:
            child = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()
            with suppress(ProcessLookupError):
                os.kill(int(child or process.pid), signal.SIGKILL)
    for process in processes:
        process.wait()


def find_newest_step(output: Path) -> int:
    return max((int(path.name.partition("-")[2]) for path in output.glob("checkpoint-*")), default=0)


def is_saving(output: Path) -> bool:
    return any(output.glob("_checkpoint-*.incomplete-*"))


def draw_kills(generator: random.Random) -> list[Kill]:
    """Return a random schedule of node kills, one per `STRIDE` training steps.

    The kills are far enough apart that training completes a checkpoint after every restart.
    """
    in_saves, kills = generator.sample(range(KILLS), KILLS_IN_SAVES), []
    for index in range(KILLS):
        step = (index + 1) * STRIDE - generator.choice((0, SAVE_STEPS))
        delay = generator.uniform(0, 0.015 if index in in_saves else 0.15)
        kills.append(Kill(step, index in in_saves, round(delay, 4), generator.choice((NODES, (0,), (1,)))))
    return kills


def measure_kills(network: netlab.Network, inputs: Path, name: str, sync: str, kills: list[Kill]) -> dict[str, Any]:
    options = ["--sync", sync, f"--steps={STEPS}", f"--save-steps={SAVE_STEPS}"]
    whole, killed = (Run(network, inputs, f"{name}-{kind}", options) for kind in ("whole", "killed"))
    whole.train_to_end()
    outcomes = []
    for kill in kills:
        outcomes.append(killed.train_until_killed(kill))
        print(name, outcomes[-1], flush=True)
    killed.train_to_end()
    starts = [*(outcome["launched_from_step"] for outcome in outcomes), killed.read_resumed_step()]
    return {
        "pipeline": sync,
        "steps": STEPS,
        "bitwise_equal": len({*whole.read_weights(), *killed.read_weights()}) == 1,
        "kills_during_saves": sum(outcome["during_save"] for outcome in outcomes),
        "launched_from_steps": starts,
        "always_progressed": starts == sorted(set(starts)),
        "kills": outcomes,
    }


def read_sent_bytes(interface: str, prefix: Sequence[str] = ()) -> int:
    """Return the bytes sent on `interface`, in the network namespace that the command prefix `prefix` enters.

    Traffic within a node uses the loopback device, and is not counted.
    """
    command = [*prefix, "ip", "-json", "-stats", "link", "show", interface]
    return json.loads(subprocess.check_output(command))[0]["stats64"]["tx"]["bytes"]


def measure_traffic(network: netlab.Network, inputs: Path, model: torch.nn.Module) -> dict[str, Any]:
    ranks_per_node, sent = 2, {}
    for steps in (SHORT, LONG):
        before = [read_sent_bytes(network.interface, network.prefixes[node]) for node in NODES]
        options = ["--sync", DILOCO, "--nodes", f"--steps={steps}", f"--save-steps={LONG}"]
        Run(network, inputs, f"traffic-{steps}", options, ranks_per_node).train_to_end()
        sent[steps] = [read_sent_bytes(network.interface, network.prefixes[node]) - before[node] for node in NODES]
    plan = pc.plan(pc.parse(DILOCO), dict(model.named_parameters()), world=len(NODES), link=pc.Link(RATE))
    planned = [plan.bytes[node] / plan.steps * EVERY for node in NODES]
    measured = [(sent[LONG][node] - sent[SHORT][node]) / (LONG - SHORT) * EVERY for node in NODES]
    return {
        "pipeline": DILOCO,
        "bytes_by_steps": sent,
        "bytes_per_round": measured,
        "planned_per_round": planned,
        "ratios": [measured[node] / planned[node] for node in NODES],
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0, help="of the kills (default 0)")
    args = parser.parse_args()
    netlab.exit_on_sigterm()
    results: dict[str, Any] = {"machine": machine("machine"), "seed": args.seed}
    generator = random.Random(args.seed)
    with tempfile.TemporaryDirectory() as folder, netlab.shaped_network(len(NODES), RATE) as network:
        inputs = Path(folder)
        model = write_model(inputs / "model", WIDTH)
        write_text(inputs / "text.txt", TOKENS)
        results["parameters"] = sum(parameter.numel() for parameter in model.parameters())
        results["traffic"] = measure_traffic(network, inputs, model)
        print(results["traffic"], flush=True)
        results["resuming"] = []
        for name, sync in {"int8": "int8", "diloco": DILOCO}.items():
            row = measure_kills(network, inputs, name, sync, draw_kills(generator))
            print({key: value for key, value in row.items() if key != "kills"}, flush=True)
            results["resuming"].append(row)
    (RESULTS_DIR / "two_nodes.json").write_text(json.dumps(results, indent=1) + "\n")
    resumes = all(
        row["bitwise_equal"] and row["always_progressed"] and row["kills_during_saves"] >= 3
        for row in results["resuming"]
    )
    return 0 if resumes and all(abs(ratio - 1) <= 0.1 for ratio in results["traffic"]["ratios"]) else 1


if __name__ == "__main__":
    sys.exit(main())
