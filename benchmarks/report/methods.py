"""Says how each figure was measured, for both the Markdown and the JSON."""

from __future__ import annotations

import math

from benchmarks.report.results import LINK_BITS_PER_SECOND, LINK_TOKENS, Results


def describe_methods(results: Results) -> dict[str, str]:
    workload = results.workload
    precision = "in float32" if workload.precision == "fp32" else f"under {workload.precision} autocast"
    pair = "2 ranks on one GPU" if results.layout.gpus == 1 else "2 ranks, each on its own GPU"
    return {
        "model": (
            f"The model is {workload.size}, with {workload.count_params():,} float32 parameters. It trains {precision} "
            f"with AdamW, on {math.prod(workload.batch_shape):,} tokens per rank and step."
        ),
        "checks": (
            "The kernels' bytes must equal those of the eager code on the CPU, for ordinary and extreme values.\n"
            "The uses and graphs run on NCCL. Their results must be equal on all ranks, and close to float64's.\n"
            "Ranks that share a GPU are connected by NCCL's sockets, so they test neither P2P nor NVLink."
        ),
        "kernels": (
            "Each kernel runs alone on float32 values, and its rate counts the bytes that it must read and write.\n"
            "Times are medians between CUDA events. The GPU is kept busy until the host has queued all launches.\n"
            "The launches take turns on several inputs, which from 16 MiB on do not fit the cache together."
        ),
        "quantizers": (
            "Each quantizer encodes and decodes normal float32 values through its public functions.\n"
            "Times are the GPU's, as for the kernels. bitsandbytes has blocks of 256 for 8 bits, and of 64 for 4 bits."
        ),
        "host": (
            f"The host's time to queue a step, from an idle GPU until `optimizer.step()` returns, with {pair}.\n"
            f"The contenders take {2 * workload.repetitions} steps in turns, after the steps that DDP times itself.\n"
            "The added time is the median difference to the same turn's step without DDP, on the slower rank."
        ),
        "link": (
            "2 ranks on one GPU exchange the model's gradients over NCCL's sockets, on a loopback interface that a "
            f"token bucket limits to {LINK_BITS_PER_SECOND / 1e9:g} Gbit/s for each direction.\n"
            f"A time includes forward and backward on only {LINK_TOKENS} tokens, so that the transfer dominates."
        ),
        "training": (
            f"The model learns the bytes of docs/*.md on NCCL, with {pair}.\n"
            "All runs have the same initial weights and batches. The final loss is the mean over the last tenth of "
            "the steps."
        ),
    }
