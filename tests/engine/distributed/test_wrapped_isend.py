"""Tests that exchanges work when `dist.isend` and `dist.irecv` are wrapped, for example by a profiler."""

import os
from unittest import mock

import torch
import torch.distributed as dist

import ptcollect as pc
from tests.support.ranks import on_ranks


@on_ranks(2)
def test_exchanges_work_while_isend_is_wrapped(rank, n):
    wrappers = {"isend": mock.Mock(wraps=dist.isend), "irecv": mock.Mock(wraps=dist.irecv)}
    with mock.patch.dict(os.environ, PTCOLLECT_SHARED_MEMORY="0"), mock.patch.multiple(dist, **wrappers):
        assert pc.ring_reduce()(torch.full((4,), 3.0**rank), group=dist.new_group()).tolist() == [2] * 4
