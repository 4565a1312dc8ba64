"""Test the error of a rank that makes a call which its peer never makes."""

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.engine.distributed import engine
from tests.support.ranks import on_ranks


def build_call(kind):
    model = torch.nn.Linear(2, 1)
    if kind == "direct":
        return lambda: pc.average()(torch.ones(2))
    if kind == "ddp":
        model = DistributedDataParallel(model)
    handle = pc.attach("int8", model)
    model(torch.ones(2)).backward()
    return handle.state_dict if kind == "save" else lambda: model(torch.ones(2)).backward()


CALLS = {"direct": "the pipeline call", "plain": "backward", "ddp": "backward", "save": "state_dict"}


@on_ranks(2, kind=CALLS)
def test_the_error_names_the_call_and_the_usual_causes(rank, n, kind):
    call = build_call(kind)
    call()
    torch.distributed.barrier()
    if rank:
        engine._end_all()  # as when this process exits
        return
    with pytest.raises(pc.PeerLostError, match=rf"^{CALLS[kind]}.*unequal numbers of batches.*consistency check"):
        call()
