"""Real ranks on one machine that take themselves for several nodes."""

import os
from unittest import mock

import torch
import torch.distributed as dist

import ptcollect as pc

LAUNCHER_VARIABLES = ("GROUP_RANK", "NODE_RANK", "SLURM_NODEID", "LOCAL_WORLD_SIZE")


def connect_as(variables):
    """Return a new group of all ranks, which has connected while this rank's launcher had set only `variables`."""
    group = dist.new_group()
    environment = {name: value for name, value in os.environ.items() if name not in LAUNCHER_VARIABLES}
    with mock.patch.dict(os.environ, environment | variables, clear=True):
        pc.ring_reduce()(torch.ones(1), group=group)
    return group


def connect_nodes(labels):
    """Return a new group in which each rank is on the node that `labels` names."""
    return connect_as({"GROUP_RANK": str(labels[dist.get_rank()])})
