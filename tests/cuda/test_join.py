"""Tests uneven inputs under torch's `Join` on GPUs, where the backward thread launches the pipeline."""

import torch
from torch import nn
from torch.distributed.algorithms.join import Join

import ptcollect as pc
from tests.cuda.process_groups import EAGER, run_on_gpus


def check_uneven_inputs(rank, n):
    for is_ddp in (False, True):
        module = nn.Linear(2, 1, bias=False, device="cuda")
        nn.init.zeros_(module.weight)
        model = nn.parallel.DistributedDataParallel(module) if is_ddp else module
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        handle = pc.attach("dense", model, optimizer)
        with model.join() if is_ddp else Join([handle]):
            for _ in range(2 + rank):
                optimizer.zero_grad()
                model(torch.full((2,), 1.0 + rank, device="cuda")).sum().backward()
                optimizer.step()
        # Two steps average the gradients 1 and 2, and the third averages 0 and 2.
        assert module.weight.tolist() == [[-4.0, -4.0]]


def test_ranks_with_uneven_inputs_end_with_the_same_weights():
    run_on_gpus(2, check_uneven_inputs, environment=EAGER)
