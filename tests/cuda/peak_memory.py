"""Measures the peak GPU memory of training steps, as reported by torch's caching allocator.

Results are multiples of the size of the unsharded float32 gradient. The emulated GPUs skip computing the values of
large tensors here, so realistic models cost little time and no host memory. A real GPU computes and sends them.
"""

import warnings

import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc
from tests.cuda.process_groups import HAS_LEGACY_NCCL, run_on_gpus
from tests.cuda.training import build_sgd, wrap_model

WITHOUT_LARGE_VALUES = {"STANDIN_MAX_BYTES": "100000", "STANDIN_TRITON_PROGRAMS": "16"}


def build_gpt2_shapes():
    """Return a model of linear layers with roughly the parameter shapes of GPT-2 small.

    The first layer represents the token embedding.
    """
    width = 768
    sizes = (width, 2 * width), (2 * width, width), (width, 4 * width), (4 * width, width)
    blocks = [nn.Sequential(nn.LayerNorm(width), *(nn.Linear(*size) for size in sizes)) for _ in range(12)]
    return nn.Sequential(nn.Linear(50257, width, bias=False), *blocks)


def build_equal_layers():
    return nn.Sequential(*(nn.Linear(1024, 1024, bias=False) for _ in range(40)))


def measure_peaks(
    build, wrapper, pipeline, *, n=2, nodes=1, steps=3, build_optimizer=build_sgd, environment=None, **options
):
    """Return the peak device memory of each step, as the maximum over the ranks. Each call starts new processes.

    Args:
        build: returns a Sequential that begins with a Linear.
        wrapper: see `wrap_model`.
        pipeline: the pipeline to attach; None for stock torch.
        n: the world size.
        nodes: the number of nodes.
        steps: the number of training steps.
        build_optimizer: takes the model.
        environment: more variables for the ranks.
        **options: passed to `attach`.
    """
    setup = {"build": build, "wrapper": wrapper, "pipeline": pipeline, "build_optimizer": build_optimizer}
    environment = WITHOUT_LARGE_VALUES | (environment or {})
    by_rank = run_on_gpus(
        n, _measure_on_rank, nodes=nodes, environment=environment, new=True, steps=steps, options=options, **setup
    )
    return [max(peaks) for peaks in zip(*by_rank, strict=True)]


def finish_step(*groups):
    """Wait until the GPU is idle and NCCL's watchdog thread has released the tensors of finished collectives.

    Otherwise, memory measurements could include the old buckets that DDP replaces in its second step. The watchdog
    polls every 0.1 s, which is shorter than a real training step but may be longer than a step in these tests.
    """
    torch.cuda.synchronize()
    if HAS_LEGACY_NCCL:  # nccl2 releases the tensors in `Work.wait`
        for group in (dist.group.WORLD, *groups):
            group._wait_for_pending_works()


def _measure_on_rank(rank, n, build, wrapper, pipeline, build_optimizer, steps, options):
    warnings.filterwarnings("ignore", ".*(replicas|weights|ranks)")  # the guard has no values to compare
    with torch.device("cuda"):
        model = build()
        x = torch.zeros(1, model[0].in_features)
    gradient_bytes = 4 * sum(param.numel() for param in model.parameters())
    model = wrap_model(wrapper, model)
    optimizer = build_optimizer(model)
    if pipeline is not None:
        pc.attach(pipeline, model, optimizer, replicas="trust", **options)
    peaks = []
    for _ in range(steps):
        optimizer.zero_grad()
        torch.cuda.reset_peak_memory_stats()
        model(x).sum().backward()
        optimizer.step()
        finish_step()
        peaks.append(torch.cuda.max_memory_allocated() / gradient_bytes)
    return peaks
