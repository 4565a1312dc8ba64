"""Run the device tests and the DDP step benchmark on this machine's GPUs, and write gpu-report.md.

The benchmark compares preset pipelines such as "int8" under `attach` with plain DDP, torch's hooks and pipelines that
use `ring_reduce`. With four or more ranks, it runs again with the ranks declared as two nodes, so that compressed
gradients are reduced hierarchically. Both nodes are on one machine, so those times show the overhead of hierarchical
reduction, not its savings on a network.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks import ROOT
from benchmarks.harness.hooks import PIPELINES, TORCH_HOOKS
from benchmarks.sync.fast_links import format_times, time_steps
from ptcollect.kernels.dispatch import describe_kernels

CONTENDERS = {
    **{hook: hook for hook in TORCH_HOOKS},
    **{name: f"attach {name}" for name in ("dense", "bf16", "sqrt8", "int8")},
    **{hook if hook == "ring" else f"ring_{hook}": hook for hook in PIPELINES},
}
"""The name in the report, and the one for `time_steps`."""


def declare_nodes(nodes: int) -> None:
    """Set the variables that torchrun would set if the ranks were spread over `nodes` machines."""
    node_size = int(os.environ["WORLD_SIZE"]) // nodes
    node, local_rank = divmod(int(os.environ["RANK"]), node_size)
    os.environ.update(GROUP_RANK=str(node), GROUP_WORLD_SIZE=str(nodes))
    os.environ.update(LOCAL_RANK=str(local_rank), LOCAL_WORLD_SIZE=str(node_size))


def time_on_rank(device: str, names: list[str], repetitions: int, nodes: int) -> None:
    rank = int(os.environ["RANK"])
    declare_nodes(nodes)
    if device == "cuda":
        torch.cuda.set_device(rank % torch.cuda.device_count())
        # NCCL refuses two ranks on one GPU unless they seem to be on two hosts.
        if torch.cuda.device_count() < int(os.environ["WORLD_SIZE"]):
            os.environ |= {"NCCL_HOSTID": f"host {rank}", "NCCL_SOCKET_IFNAME": "lo"}
        dist.init_process_group("cpu:gloo,cuda:nccl", device_id=torch.cuda.current_device())  # not GPU LOCAL_RANK
    else:
        dist.init_process_group("gloo")
    seconds = time_steps([CONTENDERS[name] for name in names], repetitions, device)
    if rank == 0:
        layout = f"{nodes} x {dist.get_world_size() // nodes} ranks"
        print(f"{layout}, {torch.cuda.device_count()} GPUs, {describe_kernels(torch.device(device))}")
        print(format_times({name: seconds[CONTENDERS[name]] for name in names}))
    dist.destroy_process_group()


def build_step_command(nodes: int, ranks_per_node: int) -> list[str]:
    """Return the module and arguments that run this file on each rank."""
    torchrun = ["torch.distributed.run", "--standalone", f"--nproc-per-node={nodes * ranks_per_node}"]
    return [*torchrun, "-m", "benchmarks", "gpu_report", *sys.argv[1:], f"--declared-nodes={nodes}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    parser.add_argument("--ranks", type=int, default=max(2, torch.cuda.device_count()), help="default: one per GPU")
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=list(CONTENDERS))
    parser.add_argument("--declared-nodes", type=int, default=1, help=argparse.SUPPRESS)
    parser.add_argument("--repetitions", type=int, default=20)
    parser.add_argument("--tests", default="tests/gpu")
    parser.add_argument("--output", type=Path, default=Path("gpu-report.md"))
    args = parser.parse_args()
    if args.device == "cuda" and not torch.cuda.is_available():
        parser.error(f"torch {torch.__version__} finds no GPU; install a CUDA or ROCm build, or pass --device cpu")
    if "LOCAL_RANK" in os.environ:
        time_on_rank(args.device, args.contenders, args.repetitions, args.declared_nodes)
        return
    sections = {
        "Tests": ["pytest", "-q", "--tb=short", args.tests],
        "DDP step": build_step_command(1, args.ranks),
    }
    if args.ranks >= 4:
        sections["DDP step, declared as two nodes"] = build_step_command(2, args.ranks // 2)
    sections["Environment"] = ["torch.utils.collect_env"]
    report, failed, environment = f"# ptcollect on {args.device}\n", False, {**os.environ, "GPU_TESTS_ON": args.device}
    for title, command in sections.items():
        print(f"{title} ...", flush=True)
        run = subprocess.run(
            [sys.executable, "-m", *command], cwd=ROOT, env=environment, text=True, capture_output=True, check=False
        )
        failed |= run.returncode != 0
        report += f"\n## {title}: {'FAILED' if run.returncode else 'ok'}\n\n```text\n{run.stdout}{run.stderr}```\n"
        args.output.write_text(report)
    print(f"wrote {args.output}")
    sys.exit(failed)
