"""Builds the test model of `replicas.py` in each parallel layout that `attach` supports: plain, DDP, FSDP2, HSDP."""

import os
import warnings
from contextlib import contextmanager
from unittest import mock

import torch.distributed as dist
from torch.distributed._composable import replicate
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.adapters.replicas import build_model

TWO_RANKS = ("plain", "ddp", "ddp_view", "ddp_unused", "replicate", "fsdp", "fsdp_in_part")
FOUR_RANKS = ("hsdp", "hsdp_in_part", "hsdp_shards", "nodes")
_DDP_OPTIONS = {"ddp": {}, "nodes": {}, "ddp_view": {"gradient_as_bucket_view": True}}
_DDP_OPTIONS["ddp_unused"] = {"find_unused_parameters": True}


def build(layout, seed=0):
    model = build_model(seed)
    if layout in _DDP_OPTIONS:
        return DistributedDataParallel(model, **_DDP_OPTIONS[layout])
    if layout == "replicate":
        return replicate(model)
    if layout != "plain":
        shape = (2, dist.get_world_size() // 2) if layout.startswith("hsdp") else (dist.get_world_size(),)
        mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")[-len(shape) :])
        for module in [model[0], model[2]] + [model] * (not layout.endswith("in_part")):
            fully_shard(module, mesh=mesh)
    return model


def attach(layout, pipeline, model, *args, **options):
    """Call `pc.attach` with the group that `layout` needs, in an environment that simulates two ranks per node."""
    group = {"nodes": "nodes", "hsdp_shards": "shards"}.get(layout)
    nodes = {"GROUP_RANK": str(dist.get_rank() // 2), "LOCAL_RANK": str(dist.get_rank() % 2), "LOCAL_WORLD_SIZE": "2"}
    with mock.patch.dict(os.environ, nodes), warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*each rank keeps .* of residuals")
        return pc.attach(pipeline, model, *args, group=group, **options)


@contextmanager
def record_warnings():
    """Record warnings, and yield a list that is filled with their messages on exit.

    Raising a warning as an error on one rank would leave the other ranks waiting.
    """
    texts = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield texts
    texts += [str(each.message) for each in caught]
