"""The `cases` decorator that parametrizes `check_*` functions, and helpers shared by the framework checks."""

import logging
import warnings
from contextlib import contextmanager
from logging.handlers import BufferingHandler

import optree
import pytest
import torch
import torch.distributed as dist
from torch import nn

from benchmarks.harness.trainers import rank, world_size
from tests.support.combinations import combine_options

PIPELINES = {"int8": "int8", "diloco": "recipes.diloco(3)"}
TRAINING_SAMPLES, HELD_OUT_SAMPLES = torch.randn(32, 8, generator=torch.Generator().manual_seed(1)).split([24, 8])


def cases(ranks=2, *, shared_memory=True, after=None, **options):
    """Return a decorator that parametrizes a `check_*` function and sets its world size to `ranks`.

    Each keyword in `options` lists the values of one argument. The values are combined into cases as for the `on_ranks`
    test marker, and each case runs as ``check(folder, **case)``. Without `shared_memory`, all traffic uses sockets.
    `after` names the case whose folder this one reads, with ``{option}`` for each value. It always runs too.
    """

    def mark(check):
        combinations = [
            {name: value for name, (_, value) in zip(options, each, strict=True)} for each in combine_options(options)
        ]
        check.ranks, check.shared_memory, check.combinations = ranks, shared_memory, combinations
        check.after = after
        return check

    return mark


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))

    def forward(self, x, labels=None, **kwargs):
        """Return the loss. Accepting `labels` and `**kwargs` makes the Trainer count the tokens of all ranks."""
        return {"loss": (self.layers(x) - x.flip(1)).square().mean()}


def make_batch(step):
    """Return this rank's share of a step's samples."""
    return TRAINING_SAMPLES.view(-1, world_size(), 2, 8)[step % (12 // world_size()), rank()]


def flatten(tree):
    """Return a copy of all tensors in a module or a tree, as one vector."""
    leaves = tree.parameters() if isinstance(tree, nn.Module) else optree.tree_leaves(tree)
    return torch.cat([x.detach().flatten() for x in leaves if isinstance(x, torch.Tensor)])


def gather(value):
    values = [None] * world_size()
    if dist.is_initialized():
        dist.all_gather_object(values, value)
        return values
    return [value]


def average(vector):
    """Return the mean over the ranks in float64."""
    return torch.stack(gather(vector)).double().mean(0)


def is_replicated(vector):
    return all(torch.equal(vector, each) for each in gather(vector))


def score(weights):
    """Return the loss of a vector of weights on the held-out samples, in float64 and without a framework."""
    net = Net().double()
    nn.utils.vector_to_parameters(weights.double(), net.parameters())
    return net(HELD_OUT_SAMPLES.double())["loss"].item()


@contextmanager
def use_own_disk(folder):
    """Emulate nodes without a shared disk: give each rank LOCAL_RANK=0 and a separate working directory."""
    from accelerate.state import AcceleratorState

    disk = folder / f"disk{rank()}"
    disk.mkdir(parents=True, exist_ok=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(disk)
        patch.setenv("LOCAL_RANK", "0")
        patch.setenv("NODE_RANK", str(rank()))
        AcceleratorState._reset_state(reset_partial_state=True)
        yield
    AcceleratorState._reset_state(reset_partial_state=True)


@contextmanager
def use_disks(folder, disks):
    """Work in a directory under `folder`. If `disks` is "separate", each rank is a node with its own."""
    if disks == "separate":
        with use_own_disk(folder):
            yield
        return
    (folder / "disk0").mkdir(parents=True, exist_ok=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder / "disk0")
        yield


@contextmanager
def record_logs():
    """Yield a list that receives ptcollect's log lines when the block ends."""
    logger, handler, lines = logging.getLogger("ptcollect"), BufferingHandler(100), []
    logger.addHandler(handler)
    try:
        yield lines
    finally:
        logger.removeHandler(handler)
        lines += [record.getMessage() for record in handler.buffer]


@contextmanager
def record_warnings(pattern):
    """Yield a list that receives every warning that matches `pattern`; others remain errors."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", f".*{pattern}")
        yield caught
