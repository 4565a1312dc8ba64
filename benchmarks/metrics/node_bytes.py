"""The `bytes` section of `metric_accuracy`: ``bytes_between_nodes`` against the kernel's count on a node's link."""

from __future__ import annotations

import os
from typing import Any

import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from benchmarks.cluster.bounds import Bound
from benchmarks.faults.two_nodes import read_sent_bytes
from benchmarks.harness.figures import table
from benchmarks.metrics.training import DILOCO, RANKS_PER_NODE, WARMUP, Case, Training, build_mesh, gather_from_ranks

LINK, MAX_ERROR = "1gbit", 0.1
README_CHAIN = 'chain(bucketize(), shard(), compress("sqrt8"), all_to_all_avg())'
STOCK_ALL_GATHER = 'FSDP2, `"sqrt8"`, torch\'s all-gather'
"""This case has no bound: it shows that the metric excludes the bytes that torch itself sends."""
CASES = {
    "README's chain, custom loop": Case("call", README_CHAIN),  # first, because its ratio is that of the process
    "README's chain, DDP hook": Case("hook", README_CHAIN),
    'DDP, `"sqrt8"`': Case("ddp", "sqrt8"),
    'DDP, `"dense"`': Case("ddp", "dense"),
    "DDP, `chain(bucketize(), all_reduce())`": Case("ddp", "chain(bucketize(), all_reduce())"),
    f'DDP, `{DILOCO.pipeline}`, `group="nodes"`': DILOCO,
    'HSDP, `"sqrt8"`': Case("hsdp", "sqrt8"),
    'FSDP2, `"sqrt8"`, `weights="sqrt8"`': Case("fsdp", "sqrt8", weights="sqrt8"),
    STOCK_ALL_GATHER: Case("fsdp", "sqrt8"),
}
HEADER = ("Case", "Kernel, MB", "`bytes_between_nodes`, MB", "Error", "`bytes`, MB", "`compression_ratio`")


def measure_cases(repeats: int) -> dict[str, Any]:
    mesh = build_mesh()
    return {title: gather_from_ranks(measure_case(case, mesh, repeats)) for title, case in CASES.items()}


def measure_case(case: Case, mesh: DeviceMesh, repeats: int) -> dict[str, float]:
    """Return the bytes per warm step of this rank and of its node's link, and the rank's compression ratio."""
    training = Training(case, mesh)

    def train_and_count(periods: int) -> dict[str, float]:
        for _ in range(periods):
            training.run_period()
        dist.barrier()  # every rank has its result, so no bytes are still to be sent
        return {**training.read_metrics(), "kernel": read_sent_bytes(os.environ["GLOO_SOCKET_IFNAME"])}

    before, after, steps = train_and_count(WARMUP), train_and_count(repeats), repeats * case.period
    counts = {name: (after[name] - before[name]) / steps for name in ("kernel", "bytes_between_nodes", "bytes")}
    return {**counts, "compression_ratio": after["compression_ratio"]}


def summarize_node(ranks: list[dict[str, float]]) -> dict[str, float]:
    """Return the figures of a node's first rank, with the reported bytes summed over `ranks`, and their error."""
    node = ranks[0] | {name: sum(rank[name] for rank in ranks) for name in ("bytes_between_nodes", "bytes")}
    return {**node, "error": node["bytes_between_nodes"] / node["kernel"] - 1}


def report_cases(cases: dict[str, Any]) -> tuple[str, list[Bound]]:
    """Return a table and the bounds, for the node with the larger error in each case."""
    rows, bounds = [], []
    for title, ranks in cases.items():
        nodes = [summarize_node(ranks[first:][:RANKS_PER_NODE]) for first in range(0, len(ranks), RANKS_PER_NODE)]
        node = max(nodes, key=lambda node: abs(node["error"]))
        kernel, reported, total = (f"{node[name] / 1e6:.2f}" for name in ("kernel", "bytes_between_nodes", "bytes"))
        error, ratio = f"{100 * node['error']:+.1f} %", f"{node['compression_ratio']:.2f}"
        rows.append([title, kernel, reported, error, total, ratio])
        if title != STOCK_ALL_GATHER:
            bounds.append(Bound(f"{title}: relative error", abs(node["error"]), MAX_ERROR))
    return table(HEADER, rows), bounds
