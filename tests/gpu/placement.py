"""Gives each rank of a test its GPU, also where there are fewer GPUs than ranks."""

import os

import torch

from benchmarks.harness.shared_gpu import list_shared_gpu_settings


def find_gpu(rank):
    """Return the index of the GPU of `rank`."""
    return rank % torch.cuda.device_count()


def share_gpus_if_few():
    """Adapt this rank's environment if its job has more ranks than GPUs. Call it before the first group is created."""
    rank = int(os.environ["RANK"])
    if int(os.environ["WORLD_SIZE"]) <= torch.cuda.device_count():
        return
    os.environ.update(list_shared_gpu_settings(rank))
    # Scripts choose their GPU by the first variable, and use the CPU if the second exceeds the number of GPUs.
    os.environ["LOCAL_RANK"] = str(find_gpu(rank))
    os.environ["LOCAL_WORLD_SIZE"] = str(torch.cuda.device_count())
    # With this variable, ptcollect ignores those two when it finds the nodes.
    os.environ.setdefault("GROUP_RANK", "0")
