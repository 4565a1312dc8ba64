"""Train Wav2Vec2 with its default LayerDrop, whose used parameters change in every step, on two ranks.

The model is transformers' base configuration with random weights; nothing is downloaded. Each rank has one second of
noise per step. The ranks share a seed, as a trainer's do, so they drop the same layers, and so do all contenders.
DDP sends every gradient in every step. The step is timed beside torch's bf16 hook, which needs root unless the link is
`loopback`. The exit code is 1 if a bound is missed. It needs 5 GB of memory.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from statistics import fmean
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from benchmarks.cluster.bounds import Bound
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import launch, reduce_max, save_result

RIVAL, PIPELINE = "torch's bf16 hook", "sqrt8"
WARMUP = 3  # a change of the used parameters shows in the second step, and is predicted from the third
SAMPLES = 16_000
BYTES_LIMIT, STEP_LIMIT = 0.27, 0.7


def build_step(name: str) -> tuple[Callable[[int], None], int]:
    """Return a function that takes the step with a given seed, and the bytes that plain DDP sends in each."""
    import numpy as np
    from transformers import Wav2Vec2Config, Wav2Vec2Model

    torch.manual_seed(0)
    model = DistributedDataParallel(Wav2Vec2Model(Wav2Vec2Config()), find_unused_parameters=True, init_sync=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    if name == RIVAL:  # torch's CPU build refuses a hook of that name
        model.register_comm_hook(None, lambda state, bucket: default_hooks.bf16_compress_hook(state, bucket))  # noqa: PLW0108
    else:
        pc.attach(name, model, optimizer)
    audio = torch.randn(1, SAMPLES, generator=torch.Generator().manual_seed(dist.get_rank()))

    def step(seed: int) -> None:
        torch.manual_seed(seed)
        np.random.seed(seed)  # noqa: NPY002  (transformers draws its masks from it)
        optimizer.zero_grad()
        model(audio).last_hidden_state.square().mean().backward()
        optimizer.step()

    return step, sum(param.nbytes for param in model.parameters())


def time_steps(steps: int) -> dict[str, Any]:
    contenders = {name: build_step(name) for name in (RIVAL, PIPELINE)}
    seconds: dict[str, list[float]] = {name: [] for name in contenders}
    sent = []
    for seed in range(WARMUP + steps):
        with pc.traffic() as traffic:
            for name, (step, _) in contenders.items():
                dist.barrier()
                start = time.perf_counter()
                step(seed)
                seconds[name].append(reduce_max(time.perf_counter() - start))
        sent.append(traffic.bytes + traffic.agreement_bytes)
    timed = {name: each[WARMUP:] for name, each in seconds.items()}
    return {"seconds": timed, "bytes": sent[WARMUP:], "ddp_bytes": contenders[RIVAL][1]}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--link", default="500mbit", help="a rate, or loopback")
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--save", action="store_true", help="update results/layer_drop.json")
    args = parser.parse_args()
    if args.steps < 1:
        parser.error("--steps must be at least 1")
    result = launch(time_steps, args.steps, link=args.link)
    seconds = {name: fmean(each) for name, each in result["seconds"].items()}  # a median would hide repeated calls
    shares = {RIVAL: 0.5, PIPELINE: fmean(result["bytes"]) / result["ddp_bytes"]}
    bounds = [Bound("bytes / DDP's", shares[PIPELINE], BYTES_LIMIT)]
    if args.link == parser.get_default("link"):
        bounds.append(Bound(f"step / that of {RIVAL}", seconds[PIPELINE] / seconds[RIVAL], STEP_LIMIT))
    rows = [[name, f"{shares[name]:.3f}", f"{seconds[name]:.2f}"] for name in seconds]
    print(table([args.link, "Bytes / DDP's", "Mean step, s"], rows), *bounds, sep="\n")
    if args.save:
        save_result("layer_drop", args.link, result)
    return int(not all(bound.is_met for bound in bounds))
