"""Helpers that make real ranks on one machine appear to run on several nodes."""

import os
import socket
from contextlib import contextmanager
from unittest import mock

import torch
import torch.distributed as dist

import ptcollect as pc

LAUNCHER_VARIABLES = ("GROUP_RANK", "NODE_RANK", "LOCAL_", "SLURM_", "OMPI_", "MPI_", "RAY_", "TORCHELASTIC_RUN_ID")


@contextmanager
def launch_as(variables, host="one machine"):
    """Mock this rank's hostname as `host`, and replace the launcher's environment variables with `variables`."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(LAUNCHER_VARIABLES)}
    with (
        mock.patch.dict(os.environ, environment | variables, clear=True),
        mock.patch("ptcollect.engine.distributed.nodes.socket", mock.Mock(socket, gethostname=lambda: host)),
    ):
        yield


def connect_as(variables, host="one machine"):
    """Return a new group of all ranks, whose node layout was detected from the mocked `variables` and `host`."""
    group = dist.new_group()
    with launch_as(variables, host):
        pc.ring_reduce()(torch.ones(1), group=group)
    return group


def connect_nodes(labels):
    """Return a new group in which each rank is on the node that `labels` names."""
    return connect_as({"GROUP_RANK": str(labels[dist.get_rank()])})
