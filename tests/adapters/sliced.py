"""Helpers for testing DiLoCo with its state sharded (sliced) across the ranks of each node.

ptcollect shards the state only for large models, so these tests make it treat a small model as large.
"""

import functools
import os
import warnings
from unittest import mock

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.adapters import rollback as step_state
from tests.adapters import replicas

WIDTH = 37
"""Gives the middle layer 1,369 weights: uneven slices with two or three ranks per node, an empty one with four."""
NESTEROV = "chain(diloco(2, outer=nesterov(0.5, momentum=0.5)), bucketize(), average())"
FEEDBACK = "chain(diloco(2), error_feedback(), bucketize(), compress('int4'), average())"


def pretend_large(test):
    @functools.wraps(test)
    def run(*args, **options):
        with mock.patch.object(step_state, "SMALL_MODEL", 0):
            return test(*args, **options)

    return run


def build_model():
    return replicas.build_model(width=WIDTH)


def build_sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)


def build_zero(model):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # the module uses TorchScript
        from torch.distributed.optim import ZeroRedundancyOptimizer
    node = [dist.new_group(ranks) for ranks in ([0, 1], [2, 3])][dist.get_rank() // 2]
    return ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, node, lr=0.02, momentum=0.5)


class Run:
    """A DDP training run in which `pipeline` synchronizes simulated nodes of `size` ranks each.

    If `size` is None, the pipeline synchronizes the individual ranks.
    """

    def __init__(self, pipeline=NESTEROV, size=2, model=None, build_optimizer=build_sgd, **options):
        self.module = build_model() if model is None else model
        self.model = DistributedDataParallel(self.module)
        self.optimizer = build_optimizer(self.model)
        with mock.patch.dict(os.environ, GROUP_RANK=str(dist.get_rank() // (size or 1))):
            self.handle = pc.attach(pipeline, self.model, self.optimizer, group="nodes" if size else None, **options)

    def train(self, steps, take_step=replicas.take_step):
        replicas.train(self.model, self.optimizer, steps, take_step)
        return self

    @property
    def is_sliced(self):
        return bool(self.handle.list_sliced_parameters())

    def end(self):
        """Finish training and remove the handle; return this rank's weights from before the final average."""
        weights = replicas.flatten(self.module)
        self.handle.finish()
        self.handle.remove()
        return weights


class Reference(replicas.Reference):
    """A float64 reference for the `NESTEROV` DiLoCo pipeline, with torch's SGD as the outer optimizer."""

    def __init__(self, nodes, size, model=None):
        super().__init__(nodes, 2, model=build_model() if model is None else model, build_optimizer=build_sgd)
        self.size, self.outer = size, torch.optim.SGD(self.anchors, lr=0.5, momentum=0.5, nesterov=True)

    def train(self, steps, compute_loss=replicas.compute_loss):
        def take_step(model, optimizer, step, node):
            model.zero_grad()
            ranks = range(node * self.size, (node + 1) * self.size)
            (sum(compute_loss(model, step, rank) for rank in ranks) / self.size).backward()
            optimizer.step()

        return super().train(steps, take_step)

    @torch.no_grad()
    def run_round(self, outer_lr=None):
        columns = list(zip(self.anchors, *(model.parameters() for model in self.models), strict=True))
        for anchor, *params in columns:
            anchor.grad = anchor - torch.stack(params).mean(0)
        self.outer.step()
        for anchor, *params in columns:
            for param in params:
                param.copy_(anchor)

    @property
    def momentum(self):
        return [self.outer.state[anchor]["momentum_buffer"] for anchor in self.anchors]

    @property
    def own(self):
        """The reference replica that corresponds to this rank's node."""
        return self.models[dist.get_rank() // self.size]


def read_whole_state(run):
    """Return DiLoCo's global parameters and outer momentum from a gathered checkpoint, in parameter order."""
    state = run.handle.state_dict()["pipeline"]["common"][0]["diloco"]
    names = [name for name, _ in run.module.named_parameters()]
    return [state["anchor"][name] for name in names], [state["outer"]["momentum"][name] for name in names]
