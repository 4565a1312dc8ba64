"""Tests of freezing and unfreezing parameters while `attach` runs a parameter-averaging method such as DiLoCo."""

import copy

import torch

import ptcollect as pc
from tests.adapters.test_like_ddp import MEAN, Sum
from tests.support.ranks import on_ranks

OUTER = pc.sgd(1.0, momentum=0.5)
STAGES = {
    "local_sgd": pc.local_sgd(3),
    "diloco": pc.diloco(3, outer=OUTER),
    "streaming": pc.streaming_diloco(3, fragments=2, delay=2, outer=OUTER),
}


class Run:
    """Two parameters with an optimizer each. Every gradient is 1 on rank 0 and 3 on rank 1."""

    def __init__(self, rank, stage, **options):
        self.model, self.gradient = Sum(2), 1.0 + 2 * rank
        self.optimizers = [torch.optim.SGD([term], 1.0) for term in self.model.terms]
        self.handle = pc.attach(pc.chain(STAGES[stage], MEAN), self.model, self.optimizers, **options)

    def train(self, steps, toggle=False):
        for _ in range(steps):
            for index, optimizer in enumerate(self.optimizers):
                if toggle:  # as in a GAN
                    self.model.requires_grad_(False).terms[index].requires_grad_(True)
                self.model.zero_grad()
                self.model(self.gradient).backward()
                optimizer.step()
        return [term[0].item() for term in self.model.terms]


@on_ranks(2, stage=("local_sgd", "diloco"), offload=(False, True))
def test_parameters_that_are_trained_in_turn_are_all_averaged(rank, n, stage, offload):
    momentum = 3 if stage == "diloco" else 0
    assert Run(rank, stage, offload=offload).train(6, toggle=True) == [-12 - momentum] * 2


@on_ranks(2, stage=STAGES, steps=(1, 2, 3, 4))
def test_newly_frozen_parameter_is_averaged_and_then_stays_constant(rank, n, stage, steps):
    run = Run(rank, stage)
    run.train(steps)
    run.model.terms[0].requires_grad_(False)
    # The outer momentum adds -3 to the second round. Streaming overwrites step 4 when the first round arrives.
    expected = {"local_sgd": -8, "diloco": -11, "streaming": -9}[stage] if steps == 4 else -2 * steps
    assert run.train(4)[0] == run.train(6)[0] == expected


@on_ranks(2, saved_after=(1, 3))
def test_checkpoint_records_whether_a_frozen_parameter_was_averaged(rank, n, saved_after):
    run, resumed = Run(rank, "diloco"), Run(rank, "diloco")
    run.train(1)
    run.model.terms[0].requires_grad_(False)
    run.train(saved_after)
    resumed.handle.load_state_dict(copy.deepcopy(run.handle.state_dict(gather=False)))
    resumed.model.terms[0].requires_grad_(False)
    assert resumed.train(5 - saved_after) == [-2, -15]


@on_ranks(2)
def test_checkpoint_loads_without_the_record_of_when_parameters_were_last_trained(rank, n):
    run, resumed = Run(rank, "diloco"), Run(rank, "diloco")
    run.train(1)
    saved = run.handle.state_dict(gather=False)
    del saved["replicas"][f"rank{rank}"][0]["replica"]["last_trained"]
    resumed.handle.load_state_dict(saved)
    assert resumed.train(5) == [-15, -15]
