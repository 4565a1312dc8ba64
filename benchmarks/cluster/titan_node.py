"""Start the ranks of one emulated node for each training run of the torchtitan benchmark, under `netlab`.

    python -m benchmarks.cluster.titan_node FOLDER

This module replaces torchrun. Importing torchtitan takes longer than a training run, so the ranks are forked after the
import.
"""

from __future__ import annotations

import importlib
import json
import multiprocessing
import os
import signal
import sys
from pathlib import Path

from benchmarks.cluster.titan_cpu import use_cpu
from benchmarks.cluster.titan_launches import LAYOUTS, RANKS_PER_NODE, Launch


def run_rank(launch: Launch, root: Path, rank: int, port: int) -> None:
    from benchmarks.cluster.titan_rank import train

    node, local_rank = divmod(rank, RANKS_PER_NODE)
    nodes, (_, pp_ranks) = int(os.environ["WORLD_SIZE"]), LAYOUTS[launch.layout]
    variables = {
        "GROUP_RANK": node,
        "RANK": rank if pp_ranks == 1 else local_rank * nodes + node,  # "pp" is the outermost dim of the mesh
        "LOCAL_RANK": local_rank,
        "WORLD_SIZE": nodes * RANKS_PER_NODE,
        "LOCAL_WORLD_SIZE": RANKS_PER_NODE,
        "MASTER_PORT": port,
    }
    os.environ.update({name: str(value) for name, value in variables.items()})
    with launch.get_log(root, rank).open("w") as log:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(log.fileno(), stream.fileno())
    train(launch, root, rank)


def run_launch(launch: Launch, root: Path, node: int, port: int) -> None:
    """Run this node's ranks; if one has an unexpected exit code, exit and print its log."""
    launch.get_folder(root).mkdir(exist_ok=True)
    ranks = range(node * RANKS_PER_NODE, (node + 1) * RANKS_PER_NODE)
    fork = multiprocessing.get_context("fork")
    processes = {rank: fork.Process(target=run_rank, args=(launch, root, rank, port), daemon=True) for rank in ranks}
    for process in processes.values():
        process.start()
    for rank, process in processes.items():
        process.join()
        if process.exitcode != (-signal.SIGKILL if launch.kind == "killed" else 0):
            sys.exit(f"rank {rank} exited with {process.exitcode}:\n{launch.get_log(root, rank).read_text()[-4000:]}")


def run_node(root: Path) -> None:
    use_cpu()
    importlib.import_module("benchmarks.cluster.titan_rank")
    node, first_port = int(os.environ["RANK"]), int(os.environ["MASTER_PORT"])
    for index, fields in enumerate(json.loads((root / "launches.json").read_text())):
        if node == 0:
            print(*fields, "...", flush=True)
        # A new port, or a node that is ahead could reach the store of the previous launch.
        run_launch(Launch(*fields), root, node, first_port + index)


if __name__ == "__main__":
    run_node(Path(sys.argv[1]))
