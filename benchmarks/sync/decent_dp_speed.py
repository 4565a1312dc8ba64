"""Compare parameter gossip in the decent-dp package with `gossip_avg`, on the topologies that both support.

    sudo .venv/bin/python -m benchmarks decent_dp_speed             # 4 ranks behind links of 1 Gbit/s
    .venv/bin/python -m benchmarks decent_dp_speed --rate loopback  # without root; bytes on the wire are not counted

Every contender trains the same 25 MB of parameters: backward, an SGD step, and averaging over its topology. The
benchmark first measures how closely parameters that differ between ranks converge to their mean. It then times the
contenders in turn, in blocks of `STEPS` steps, from a barrier until all communication is complete. Times are those of
the slowest rank, and ratios are medians over repetitions. All contenders send parameters during backward, and apply the
gradient computed before averaging. Finally, it checks which world sizes each library supports. Needs `pip install
decent-dp`; measured with 0.2.3.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import ptcollect as pc
from benchmarks import netlab
from benchmarks.harness import ranks

WORLD_SIZE = 4
STEPS = 4  # in a block
SETTLE = 9  # steps after which every topology here has come to the mean
SIZES = (3, 4, 6)


@dataclass(frozen=True)
class Pair:
    """A decent-dp topology, and the ptcollect pipelines that are equivalent to it on 4 ranks."""

    topology: str
    ours: tuple[pc.Pipeline, ...]


def gossip(name: str) -> pc.Pipeline:
    """Return a bucketed gossip pipeline for the topology `name`."""
    return pc.chain(pc.bucketize(), pc.gossip_avg(name))


PAIRS = (
    Pair("complete", (pc.chain(pc.bucketize(), pc.ring_reduce()), gossip("complete"))),
    Pair("ring", (gossip("bipartite"),)),  # decent-dp's alternates between the two matchings of a ring
    Pair("one-peer-exp", (gossip("base_k"), gossip("one_peer_exponential"))),
)


@dataclass(frozen=True)
class Row:
    """The measurements of one method; the first row of each topology is the baseline."""

    topology: str
    contender: str
    off: float
    """Largest difference of a parameter from the mean over ranks, relative, after `SETTLE` steps."""
    seconds: list[float]
    """The slowest rank's seconds per step, for each repetition."""
    sent_bytes: float | None
    """The bytes that one rank sends per step, including headers; None if they were not counted."""
    ratio: float = 1.0
    lowest: float = 1.0
    highest: float = 1.0


# One rank -----------------------------------------------------------------------------------------------------------


class Weights(nn.Module):
    """A model whose loss is linear in its parameters, so that every gradient element equals the input `slope`."""

    def __init__(self, shapes: list[tuple[int, ...]]) -> None:
        super().__init__()
        self.weights = nn.ParameterList(nn.Parameter(torch.zeros(shape)) for shape in shapes)

    def forward(self, slope: float) -> Tensor:
        return slope * torch.stack([weight.sum() for weight in self.weights]).sum()


@dataclass(frozen=True)
class Training:
    """Two functions: `step` runs a training step, and `drain` waits for pending communication."""

    step: Callable[[float], None]
    drain: Callable[[], None] = lambda: None


def theirs(topology: str, model: Weights) -> Training:
    """Return a `Training` that uses decent-dp's wrapper."""
    from decent_dp.ddp import DecentralizedDataParallel

    wrapped = DecentralizedDataParallel(
        model, lambda params: torch.optim.SGD([p for _, p in params], lr=1.0), topology=topology, _local_world_size=1
    )

    def drain() -> None:
        for work in wrapped._comm_ops:
            if work is not None:
                work.wait()

    return Training(lambda slope: wrapped(slope).backward(), drain)


def ours(pipeline: pc.Pipeline, model: Weights) -> Training:
    """Return a `Training` that averages the parameters with `pipeline` while backward runs."""
    optimizer, states = torch.optim.SGD(model.parameters(), lr=1.0), [pipeline.init(model)]

    def step(slope: float) -> None:
        params = {name: p.detach() for name, p in model.named_parameters()}
        pending = pipeline.start(params, states[0])
        optimizer.zero_grad()
        model(slope).backward()
        mixed, states[0] = pending.wait()
        for name, value in mixed.items():
            params[name].copy_(value)
        optimizer.step()

    return Training(step)


Make = Callable[[Weights], Training]


def contenders(pair: Pair) -> dict[str, Make]:
    """Return the `Training` factories to compare for one topology, by display name."""
    factories: dict[str, Any] = {f'decent-dp "{pair.topology}"': lambda model: theirs(pair.topology, model)}
    for pipeline in pair.ours:
        factories[repr(pipeline)] = lambda model, pipeline=pipeline: ours(pipeline, model)
    return factories


def measure_consensus_error(make: Make) -> float:
    """Return how far the ranks' weights are from their global mean after `SETTLE` gossip steps.

    Each rank's weights start at ``rank + 1``. The result is the largest relative error on any rank.
    """
    model = Weights([(40, 7), (7,)])
    training = make(model)
    training.step(-float(dist.get_rank() + 1))
    for _ in range(SETTLE):
        training.step(0.0)
    training.drain()
    mean = (dist.get_world_size() + 1) / 2
    worst = torch.stack([(weight - mean).abs().max() / mean for weight in model.weights]).max().detach()
    dist.all_reduce(worst, op=dist.ReduceOp.MAX)
    return float(worst)


def read_sent_bytes() -> int | None:
    """Return the bytes sent on this rank's interface; None on loopback, which the ranks share."""
    has_own_link = os.environ["GLOO_SOCKET_IFNAME"] == "eth0"
    for line in Path("/proc/net/dev").read_text().splitlines() if has_own_link else ():
        if line.strip().startswith("eth0:"):
            return int(line.split()[9])
    return None


def measure(rounds: int) -> list[Row]:
    """Measure the consensus error, step time and bytes sent of each method on each topology."""
    shapes = [tuple(shape) for shape in ranks.leaves(ranks.transformer(blocks=6))]
    rows = []
    for pair in PAIRS:
        steps = {name: make(Weights(shapes)) for name, make in contenders(pair).items()}
        off = {name: measure_consensus_error(make) for name, make in contenders(pair).items()}
        seconds: dict[str, list[float]] = {name: [] for name in steps}
        sent: dict[str, list[int]] = {name: [] for name in steps}
        names = list(steps)
        for number in range(rounds + 1):
            order = names[number % len(names) :] + names[: number % len(names)]
            for name in order:
                step_seconds, count = time_steps(steps[name])
                if number:  # the first is a warm-up
                    seconds[name].append(step_seconds)
                    sent[name].extend([] if count is None else [count])
        base = seconds[names[0]]
        for name in names:
            ratios = [own / theirs for own, theirs in zip(seconds[name], base, strict=True)]
            median_bytes = median(sent[name]) if sent[name] else None
            rows.append(
                Row(
                    pair.topology,
                    name,
                    off[name],
                    seconds[name],
                    median_bytes,
                    median(ratios),
                    min(ratios),
                    max(ratios),
                )
            )
    return rows


def time_steps(training: Training) -> tuple[float, int | None]:
    """Run `STEPS` steps; return the slowest rank's seconds per step, and this rank's bytes sent per step."""
    dist.barrier()
    before, start = read_sent_bytes(), time.perf_counter()
    for _ in range(STEPS):
        training.step(1e-3)
    training.drain()
    step_seconds = torch.tensor((time.perf_counter() - start) / STEPS, dtype=torch.float64)
    dist.all_reduce(step_seconds, op=dist.ReduceOp.MAX)  # also ensures that all ranks have finished sending
    after = read_sent_bytes()
    return float(step_seconds), None if after is None or before is None else (after - before) // STEPS


def worlds() -> dict[str, str]:
    """Return each method's consensus error at the current world size, or the exception that it raises, as text."""
    outcomes = {}
    for pair in PAIRS:
        for name, make in contenders(pair).items():
            try:
                off = measure_consensus_error(make)
                outcomes[name] = f"{off:.0e} off the mean" if off > 1e-6 else "the mean"
            except Exception as error:
                outcomes[name] = f"{type(error).__name__}" + f": {error}" * bool(str(error))
    return outcomes


def on_rank(what: str, rounds: int, out: Path) -> None:
    """Run the speed or world-size measurement on this rank; rank 0 writes the result to `out`."""
    from loguru import logger

    logger.remove()
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(seconds=60))
    result = [asdict(row) for row in measure(rounds)] if what == "speed" else worlds()
    if dist.get_rank() == 0:
        out.write_text(json.dumps(result))
    dist.barrier()
    dist.destroy_process_group()


# Launcher -----------------------------------------------------------------------------------------------------------


def launch_ranks(what: str, n: int, rate: str | None, rounds: int) -> Any:
    """Run `on_rank` on `n` ranks, and return its result."""
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "out.json"
        command = [sys.executable, "-m", __spec__.name, "--on-rank", what, "--repeats", str(rounds), "--out", str(out)]
        netlab.run_ranks(command, n, rate, timeout=200)
        return json.loads(out.read_text())


HEADER = ("decent-dp's topology", "contender", "off", "step", "ratio", "min-max", "MB sent", "ratio of bytes")


def format_table(rows: list[Row]) -> str:
    """Format the rows as a Markdown table."""
    lines = [HEADER, (":--", ":--", *["--:"] * 6)]
    base = rows[0]
    for row in rows:
        base = row if row.topology != base.topology else base
        counted = row.sent_bytes is not None and base.sent_bytes is not None
        lines.append(
            (
                row.topology,
                f"`{row.contender}`",
                f"{row.off:.0e}",
                f"{median(row.seconds) * 1e3:.0f} ms",
                f"{row.ratio:.2f}",
                f"{row.lowest:.2f}-{row.highest:.2f}",
                f"{row.sent_bytes / 1e6:.1f}" if counted else "",
                f"{row.sent_bytes / base.sent_bytes:.2f}" if counted else "",
            )
        )
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    """Run the speed and world-size comparisons, and print their tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", default="1gbit", help='of each link, as tc writes it, or "loopback" (default 1gbit)')
    parser.add_argument("--repeats", type=int, default=7, help="rounds after the warm-up (default 7)")
    parser.add_argument("--json", type=Path, help="also write all figures here")
    parser.add_argument("--on-rank", choices=("speed", "worlds"), help=argparse.SUPPRESS)
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.on_rank:
        on_rank(args.on_rank, args.repeats, args.out)
        return
    netlab.exit_on_sigterm()
    try:
        rows = [Row(**row) for row in launch_ranks("speed", WORLD_SIZE, netlab.link_rate(args.rate), args.repeats)]
        print(f"{WORLD_SIZE} ranks, links of {args.rate}\n\n{format_table(rows)}\n", flush=True)
        outcomes = {n: launch_ranks("worlds", n, None, 1) for n in SIZES}
    except netlab.NetlabError as error:
        sys.exit(f"decent_dp_speed: {error}")
    print(f"| contender | {' | '.join(f'{n} ranks' for n in SIZES)} |\n|:--|{':--|' * len(SIZES)}")
    for name in outcomes[SIZES[0]]:
        print(f"| `{name}` | {' | '.join(outcomes[n][name] for n in SIZES)} |")
    if args.json:
        args.json.write_text(json.dumps({"speed": [asdict(row) for row in rows], "ranks": outcomes}, indent=1))


if __name__ == "__main__":
    main()
