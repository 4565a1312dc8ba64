"""Run the device tests and the DDP step benchmark on this machine's GPUs, and write gpu-report.md."""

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


def time_on_rank(device: str, repetitions: int) -> None:
    rank = int(os.environ["LOCAL_RANK"])
    if device == "cuda":
        torch.cuda.set_device(rank % torch.cuda.device_count())
        if torch.cuda.device_count() == 1:  # NCCL refuses two ranks on one GPU unless they seem to be on two hosts
            os.environ |= {"NCCL_HOSTID": f"host {rank}", "NCCL_SOCKET_IFNAME": "lo"}
    dist.init_process_group("cpu:gloo,cuda:nccl" if device == "cuda" else "gloo")
    seconds = time_steps([*TORCH_HOOKS, *PIPELINES], repetitions, device)
    if rank == 0:
        print(
            f"{dist.get_world_size()} ranks, {torch.cuda.device_count()} GPUs, {describe_kernels(torch.device(device))}"
        )
        print(format_times(seconds))
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    parser.add_argument("--repetitions", type=int, default=20)
    parser.add_argument("--tests", default="tests/gpu")
    parser.add_argument("--output", type=Path, default=Path("gpu-report.md"))
    args = parser.parse_args()
    if args.device == "cuda" and not torch.cuda.is_available():
        parser.error(f"torch {torch.__version__} finds no GPU; install a CUDA or ROCm build, or pass --device cpu")
    if "LOCAL_RANK" in os.environ:
        time_on_rank(args.device, args.repetitions)
        return
    torchrun = ["torch.distributed.run", "--standalone", f"--nproc-per-node={max(2, torch.cuda.device_count())}"]
    sections = {
        "Tests": ["pytest", "-q", "--tb=short", args.tests],
        "DDP step": [*torchrun, "-m", "benchmarks", "gpu_report", *sys.argv[1:]],
        "Environment": ["torch.utils.collect_env"],
    }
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
