"""How well `plan` predicts: link and codecs are measured first, then pipelines are predicted, then timed.

    python -m benchmarks plan_accuracy                                   # 1 Gbit/s, 200 and 50 Mbit/s; needs root
    python -m benchmarks plan_accuracy --rates 200mbit --repeats 5 --json out.json

Four ranks on the shaped links of netlab.py synchronize 25 MB of gradients. For hierarchical synchronization they form
two nodes of two ranks that share an uplink. No input of a prediction comes from a timed pipeline: simultaneous messages
between all neighbors give bandwidth, latency and overhead, and codecs are timed on all ranks at once.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any

import torch
import torch.distributed as dist
from rich.box import MARKDOWN
from rich.console import Console
from rich.table import Table
from torch import Tensor
from torch.distributed.device_mesh import init_device_mesh

import ptcollect as pc
from benchmarks import netlab
from benchmarks.harness import ranks
from benchmarks.harness.hooks import save_result
from ptcollect.measure.pipelines import Carried
from ptcollect.transforms.low_rank import project
from ptcollect.transforms.orthonormal import orthonormal

NODES, LOCAL = 2, 2
TIMEOUT_SECONDS = 230.0
GOAL = 0.10
"""How far a prediction may be from the measured median."""
MANY = 32  # small messages in a row
ROW = 1 << 18  # elements in a chunk of a bucket; the tree has 24 such chunks
LONG = 2 << 20  # bytes of a long message: about what a ring of 4 sends of a bucket
LONG_ONES = 8  # long messages in a row

FLAT = {
    "dense ring": pc.chain(pc.bucketize(), pc.ring_reduce()),
    "bf16": pc.chain(pc.bucketize(), pc.compress("bf16"), pc.ring_reduce()),
    "int8 + EF": pc.chain(pc.error_feedback(), pc.bucketize("4MiB"), pc.compress("int8"), pc.ring_reduce()),
    "low_rank(4) + EF": pc.chain(pc.error_feedback(), pc.low_rank(4), pc.bucketize(), pc.ring_reduce()),
}
HIERARCHICAL = {"hierarchical": pc.chain(pc.bucketize(), pc.shard("local"), pc.ring_reduce(axis="node"))}
AXES = {"node": NODES, "local": LOCAL}
SHAPES = ranks.transformer(blocks=6)


@dataclass(frozen=True)
class Row:
    """The measured and predicted times of one pipeline at one link rate."""

    rate: str
    pipeline: str
    measured: list[float]
    """The slowest rank's seconds in each repetition."""
    predicted: float
    off: float
    """The relative error of the prediction: predicted / median - 1."""
    met: bool
    bytes: int
    exact: bool
    """Whether every rank sent as many bytes and messages as planned, in as many rounds."""
    stages: dict[str, float]


# On every rank ------------------------------------------------------------------------------------------------------


def on_rank(kind: str, rounds: int, out: Path) -> None:
    """Measure link and codec speeds on this rank, then time the pipelines. Rank 0 writes the results to `out`."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(seconds=60))
    rank, n = dist.get_rank(), dist.get_world_size()
    if kind == "flat":
        link = {"all": measure_link((rank + 1) % n, (rank - 1) % n)}
        contenders = [ranks.Contender(name, name, bind_state(pipe)) for name, pipe in FLAT.items()]
    else:
        mesh = init_device_mesh("cpu", (NODES, LOCAL), mesh_dim_names=tuple(AXES))
        local_peer, remote_peer = rank ^ 1, (rank + LOCAL) % n
        link = {"between": measure_link(remote_peer, remote_peer), "inside": measure_link(local_peer, local_peer)}
        contenders = [ranks.Contender(name, name, partial(pipe, group=mesh)) for name, pipe in HIERARCHICAL.items()]
    to, source = (rank + 1) % n, (rank - 1) % n
    load = 0.1 * next(iter(link.values()))["bandwidth"]  # a tenth of a second
    before = measure_codecs(to, source, load)
    tree = ranks.gradients(SHAPES)
    sent = []
    for contender in contenders:
        with pc.traffic() as traffic:
            contender.run(tree)
        counts_by_rank: list[Any] = [None] * n
        dist.all_gather_object(counts_by_rank, (traffic.bytes, traffic.messages, traffic.rounds))
        sent.append(counts_by_rank)
    seconds = ranks.time_in_turn(contenders, tree, seconds=120.0, rounds=rounds)
    after = measure_codecs(to, source, load)  # the machine may have become busier meanwhile
    speed = {
        name: [2 / (1 / a + 1 / b) for a, b in zip(pair, after[name], strict=True)] for name, pair in before.items()
    }
    if rank == 0:
        results = {"link": link, "codec_speed": speed, "seconds": seconds, "sent": sent}
        out.write_text(json.dumps(results))
    dist.barrier()
    dist.destroy_process_group()


def bind_state(pipeline: pc.Pipeline) -> Callable[[Any], Any]:
    """Return `pipeline` as a function of the tree alone, which keeps any state between calls."""
    tree = ranks.rebuild(SHAPES, map(torch.zeros, ranks.leaves(SHAPES)))
    return Carried(pipeline, tree) if pipeline.stateful else pipeline


def measure_link(to: int, source: int) -> dict[str, float]:
    """Estimate bandwidth, latency and per-message overhead, while all ranks exchange messages at once.

    The estimates come from timing a one-byte message, a series of one-byte messages, and a series of long messages.
    """
    byte, buffer = torch.zeros(1, dtype=torch.uint8), torch.zeros(1, dtype=torch.uint8)
    long, long_buffer = torch.zeros(LONG, dtype=torch.uint8), torch.zeros(LONG, dtype=torch.uint8)

    def exchange(data: Tensor, into: Tensor, times: int) -> None:
        works = [dist.irecv(into, source) for _ in range(times)] + [dist.isend(data, to) for _ in range(times)]
        for work in works:
            assert work is not None
            work.wait()

    one = time_slowest_rank(lambda: [exchange(byte, buffer, 1) for _ in range(20)], 5) / 20
    many = time_slowest_rank(lambda: exchange(byte, buffer, MANY), 5)
    row = time_slowest_rank(lambda: exchange(long, long_buffer, LONG_ONES), 3)
    overhead = max(0.0, (many - one) / (MANY - 1))
    return {
        "bandwidth": LONG_ONES * LONG / (row - one - (LONG_ONES - 1) * overhead),
        "latency": max(0.0, one - overhead),
        "message_overhead": overhead,
    }


def measure_codecs(
    to: int, source: int, load: float, codecs: Sequence[pc.Codec] = (pc.codecs.bf16(), pc.codecs.int8())
) -> dict[str, tuple[float, float]]:
    """Return encoding and decoding speeds in elements per second, measured on all ranks at once under network load.

    The input is as large as that of a pipeline call. `load` is the number of bytes sent meanwhile: the kernel's network
    work and the resulting cold caches make codecs several times slower than in isolation.
    """
    message, buffer = torch.zeros(int(load), dtype=torch.uint8), torch.zeros(int(load), dtype=torch.uint8)
    numbers = torch.randn(24 * ROW, generator=torch.Generator().manual_seed(dist.get_rank()))
    rows, into = numbers.split(ROW), torch.zeros_like(numbers).split(ROW)
    key = pc.codecs.Key(0, "w", 0, 0)
    speed = {}

    def rate(count: int, run: Callable[[], object]) -> float:
        return count / time_slowest_rank(run, 5, beside=lambda: [dist.irecv(buffer, source), dist.isend(message, to)])

    for codec in codecs:
        packets = [codec.encode(row, key) for row in rows]
        encode = rate(24 * ROW, lambda codec=codec: [codec.encode(row, key) for row in rows])
        decode = rate(
            24 * ROW,
            lambda codec=codec, packets=packets: [
                codec.accumulate(packet, row, 0.5, 1.0) for packet, row in zip(packets, into, strict=True)
            ],
        )
        speed[repr(codec)] = (encode, decode)
    add = rate(24 * ROW, lambda: [row.mul_(0.5).add_(other) for row, other in zip(into, rows, strict=True)])
    speed["float32"] = (1e15, add)  # uncompressed data needs no encoding
    copy = rate(24 * ROW, lambda: [row.clone() for row in rows])
    matrices = {str(index): row.view(1024, 256) for index, row in enumerate(rows)}
    right, left = ({path: torch.randn(side, 4) for path in matrices} for side in (256, 1024))
    multiply = rate(2 * 24 * ROW * 4, lambda: (project(matrices, right), project(matrices, left, transposed=True)))
    orthonormalize = rate(24 * 1024 * 4, lambda: orthonormal(left))
    for name, each in (("copy", copy), ("multiply", multiply), ("orthonormal", orthonormalize)):
        speed[name] = (each, each)
    return speed


def time_slowest_rank(run: Callable[[], object], repeats: int, beside: Callable[[], list[Any]] = list) -> float:
    """Return the median time of `run` on the slowest rank, after a warm-up; `beside` starts concurrent transfers."""
    samples = torch.zeros(repeats + 1, dtype=torch.float64)
    for turn in range(repeats + 1):
        dist.barrier()
        works = beside()
        start = perf_counter()
        run()
        samples[turn] = perf_counter() - start
        for work in works:
            work.wait()
    dist.all_reduce(samples, op=dist.ReduceOp.MAX)
    return float(samples[1:].median())


# Prediction ---------------------------------------------------------------------------------------------------------


def measure(rate: str, tcp: str | None, rounds: int) -> list[Row]:
    """Measure and predict all pipelines at one link rate, on both the flat and the two-node network."""
    flat = netlab.shaped_network(NODES * LOCAL, rate, tcp)
    rows = []
    for kind, network in (("flat", flat), ("nodes", netlab.node_network(NODES, LOCAL, rate, tcp))):
        results = _on_network(kind, network, rounds)
        link, world = _link(kind, results["link"])
        print(f"{rate}, {kind}: {link}", file=sys.stderr)
        print(f"  numbers/s: {results['codec_speed']}", file=sys.stderr)
        pipelines = FLAT if kind == "flat" else HIERARCHICAL
        for (name, pipeline), seconds, sent in zip(pipelines.items(), results["seconds"], results["sent"], strict=True):
            cost = pc.plan(pipeline, SHAPES, world=world, link=link, codec_speed=results["codec_speed"])
            planned = [list(each) for each in zip(cost.bytes, cost.messages, cost.rounds, strict=True)]
            off = cost.seconds / median(seconds) - 1
            exact = planned == sent
            rows.append(
                Row(rate, name, seconds, cost.seconds, off, abs(off) <= GOAL, max(cost.bytes), exact, cost.stages)
            )
    return rows


def _on_network(kind: str, network: AbstractContextManager[netlab.Network], rounds: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder, network as net:
        out = Path(folder) / "found.json"
        command = [sys.executable, "-m", __spec__.name, "--repeats", str(rounds), "--on-rank", kind, "--out", str(out)]
        net.run(command, TIMEOUT_SECONDS)
        results: dict[str, Any] = json.loads(out.read_text())
    return results


def _link(kind: str, found: dict[str, dict[str, float]]) -> tuple[pc.Link, Any]:
    if kind == "flat":
        return pc.Link(**found["all"]), NODES * LOCAL
    between = dict(found["between"])
    between["bandwidth"] *= LOCAL  # the ranks of a node sent at the same time
    between["message_overhead"] /= LOCAL
    return pc.two_level(pc.Link(**found["inside"]), pc.Link(**between), LOCAL), AXES


# Run ----------------------------------------------------------------------------------------------------------------


def format_table(rows: Sequence[Row]) -> Table:
    """Format the rows as a Markdown table."""
    heads = "rate", "pipeline", "measured", "min-max", "predicted", "off", "within 10 %?", "MB", "counts exact?"
    table = Table(*heads, box=MARKDOWN)
    for row in rows:
        ms = [seconds * 1e3 for seconds in row.measured]
        table.add_row(
            row.rate,
            row.pipeline,
            f"{median(ms):.0f} ms",
            f"{min(ms):.0f}-{max(ms):.0f}",
            f"{row.predicted * 1e3:.0f} ms",
            f"{row.off:+.1%}",
            "yes" if row.met else "NO",
            f"{row.bytes / 1e6:.1f}",
            "yes" if row.exact else "NO",
        )
    return table


def main() -> None:
    """Print a table of each pipeline's predicted and measured time at each link rate."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rates", nargs="+", default=["1gbit", "200mbit", "50mbit"], help="links, as tc writes them")
    parser.add_argument(
        "--tcp", choices=("reno", "bbr", "cubic", "machine"), default="reno", help="congestion control (default reno)"
    )
    parser.add_argument("--repeats", type=int, default=5, help="rounds after the warm-up (default 5)")
    parser.add_argument("--json", type=Path, help="also write the rows and all samples here")
    parser.add_argument("--save", action="store_true", help="update results/plan_accuracy.json")
    parser.add_argument("--on-rank", choices=("flat", "nodes"), help=argparse.SUPPRESS)
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.on_rank:
        on_rank(args.on_rank, args.repeats, args.out)
        return
    netlab.exit_on_sigterm()
    tcp = None if args.tcp == "machine" else args.tcp
    try:
        rows = [row for rate in args.rates for row in measure(rate, tcp, args.repeats)]
    except netlab.NetlabError as error:
        sys.exit(f"plan_accuracy: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
    Console(width=160).print(format_table(rows))
    if args.save:
        for rate in args.rates:
            save_result("plan_accuracy", rate, {row.pipeline: asdict(row) for row in rows if row.rate == rate})
    if args.json:
        args.json.write_text(json.dumps([asdict(row) for row in rows], indent=1))


if __name__ == "__main__":
    main()
