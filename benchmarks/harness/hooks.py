"""The DDP hooks that benchmarks compare, and a launcher that collects what the ranks measured."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

import ptcollect as pc
from benchmarks import RESULTS_DIR, ROOT
from benchmarks.harness.distant import Distant, network
from benchmarks.harness.figures import machine
from benchmarks.harness.processes import free_port
from ptcollect.engine.distributed.threads import disable_preemption
from ptcollect.kernels.library import describe_kernels

TORCH_HOOKS = {"ddp": "plain DDP", "fp16": "torch's fp16 hook", "powersgd": "torch's PowerSGD hook, rank 4"}
RIVALS = {**TORCH_HOOKS, "stock_bf16": "torch's bf16 hook"}
"""torch's settings in the benchmarks that fine-tune a real model."""
_BUCKETS, _RING, _FEEDBACK = pc.bucketize("25MiB"), pc.ring_reduce(), pc.error_feedback()
PIPELINES = {
    "ring": pc.chain(_BUCKETS, _RING),
    "bf16": pc.chain(_BUCKETS, pc.compress("bf16"), _RING),
    "int8": pc.chain(_FEEDBACK, _BUCKETS, pc.compress("int8"), _RING),
    "int4": pc.chain(_FEEDBACK, _BUCKETS, pc.compress("int4"), _RING),
    "low_rank": pc.chain(_FEEDBACK, pc.low_rank(4), _BUCKETS, _RING),
}


def wrap_in_ddp(model: nn.Module, hook: str, *, bucket_view: bool = True) -> nn.parallel.DistributedDataParallel:
    """Wrap `model` in DDP and register the communication hook named `hook`, a key of `RIVALS` or `PIPELINES`.

    The model must already be equal on all ranks.
    """
    one_bucket = hook == "powersgd" and dist.get_backend() == "gloo"  # with several, that hook hangs on gloo
    ddp = nn.parallel.DistributedDataParallel(
        model, gradient_as_bucket_view=bucket_view, init_sync=False, bucket_cap_mb=10_000 if one_bucket else None
    )
    if hook == "fp16":
        ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif hook == "stock_bf16":  # it runs on gloo, but torch's CPU build refuses a hook of that name
        ddp.register_comm_hook(None, lambda state, bucket: default_hooks.bf16_compress_hook(state, bucket))  # noqa: PLW0108
    elif hook == "powersgd":
        ddp.register_comm_hook(powerSGD_hook.PowerSGDState(None, 4, start_powerSGD_iter=2), powerSGD_hook.powerSGD_hook)
    elif hook != "ddp":
        ddp.register_comm_hook(None, pc.as_ddp_hook(PIPELINES[hook], ddp))
    return ddp


def average_gradients(pipeline: pc.Pipeline, params: dict[str, nn.Parameter]) -> None:
    """Replace the gradients of `params` with the result of `pipeline`, as the README's custom loop does."""
    grads = pipeline({name: param.grad for name, param in params.items()}, missing="zeros")
    for name, param in params.items():
        param.grad = grads.pop(name)


def reduce_max(value: float) -> float:
    """Return the largest `value` of all ranks; also a barrier."""
    dist.all_reduce(largest := torch.tensor(float(value)), dist.ReduceOp.MAX)
    return largest.item()


def reset_peak_bytes() -> None:
    Path("/proc/self/clear_refs").write_text("5")


def read_peak_bytes() -> float:
    """Return the largest peak of resident memory among the ranks, shared pages included."""
    return reduce_max(1024 * int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]))


def launch(
    function: Callable[..., Any],
    *args: Any,
    ranks: int = 2,
    ranks_per_node: int = 1,
    link: str | Distant = "loopback",
    threads: int = 1,
    pins: bool = True,
    timeout: float = 3600,
) -> Any:
    """Call a module-level function on gloo ranks behind `link`, and return rank 0's result. Values must be JSON.

    The ranks of a node share one link. With `pins`, each rank is bound to its own cores. `timeout` is in seconds,
    for the whole run.
    """
    if isinstance(link, str):
        link = Distant(None if link == "loopback" else link, tcp="reno")
    with tempfile.TemporaryDirectory() as folder, network(ranks // ranks_per_node, link) as net:
        result = Path(folder, "result")
        command = _build_command(function, args, threads, pins, result)
        prefixes = tuple(prefix for prefix in net.prefixes for _ in range(ranks_per_node))
        nodes = {"LOCAL_WORLD_SIZE": str(ranks_per_node)} if ranks_per_node > 1 else {}
        replace(net, prefixes=prefixes).run(command, timeout, nodes)
        return json.loads(result.read_text())


def launch_with_mpi(mpiexec: str, function: Callable[..., Any], *args: Any) -> Any:
    """Like `launch` for two unpinned ranks on one host, which `mpiexec` starts so that they can also use MPI."""
    rendezvous = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "2"}
    environment = {**os.environ, **rendezvous, "GLOO_SOCKET_IFNAME": "lo"}
    with tempfile.TemporaryDirectory() as folder:
        result = Path(folder, "result")
        command = _build_command(function, args, threads=1, pins=False, result=result)
        first, second = (["-n", "1", "env", f"RANK={rank}", *command] for rank in range(2))
        subprocess.run([mpiexec, *first, ":", *second], cwd=ROOT, env=environment, check=True)
        return json.loads(result.read_text())


def call_without_preemption(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call `function` so that the threads and processes that it starts have Linux's policy ``SCHED_BATCH``.

    Without a spare core, gloo's I/O thread otherwise stalls a small all-reduce for milliseconds, which favors us.
    """
    with ThreadPoolExecutor(1, initializer=disable_preemption) as pool:
        return pool.submit(function, *args, **kwargs).result()


def _build_command(
    function: Callable[..., Any], args: tuple[Any, ...], threads: int, pins: bool, result: Path
) -> list[str]:
    module = sys.modules[function.__module__].__spec__.name
    job = json.dumps([module, function.__name__, args, threads, pins, str(result)])
    return [sys.executable, "-m", __spec__.name, job]


def read_results(benchmark: str) -> Any:
    return json.loads((RESULTS_DIR / f"{benchmark}.json").read_text())


def save_result(benchmark: str, key: str, result: dict[str, Any], tcp: str = "reno") -> None:
    """Store `result` under `key` in the benchmark's JSON file in results/, with machine details and the git commit."""
    path = RESULTS_DIR / f"{benchmark}.json"
    results = json.loads(path.read_text()) if path.exists() else {}
    results[key] = {**result, "machine": machine(tcp), "kernels": describe_kernels()}
    path.write_text(json.dumps(results) + "\n")


def _run_rank(module: str, name: str, args: list[Any], threads: int, pins: bool, path: str) -> None:
    rank, cores = int(os.environ["RANK"]), sorted(os.sched_getaffinity(0))
    if pins:
        os.sched_setaffinity(0, {cores[(rank * threads + i) % len(cores)] for i in range(threads)})
    torch.set_num_threads(threads)
    dist.init_process_group("gloo")
    result = getattr(import_module(module), name)(*args)
    reduce_max(0)
    if rank == 0:
        Path(path).write_text(json.dumps(result))
    dist.destroy_process_group()
    sys.stdout.flush()
    os._exit(0)  # after torch's PowerSGD hook, a rank may abort while the interpreter shuts down


if __name__ == "__main__":
    _run_rank(*json.loads(sys.argv[1]))
