"""A small training run under `attach` with different data on each rank, for checkpoint tests."""

import copy

import optree
import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc


def flatten(tree):
    """Return a copy of all tensors in `tree`, or of this rank's shards of them, as one vector."""
    tensors = [x.to_local() if hasattr(x, "to_local") else x for x in optree.tree_leaves(tree) if torch.is_tensor(x)]
    return torch.cat([torch.zeros(0), *(x.detach().flatten() for x in tensors)])


def make_model(seed):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 16))


class Run:
    def __init__(self, pipeline, model, group=None, data_seed=None):
        self.model, self.optimizer = model, torch.optim.AdamW(model.parameters(), 0.03)
        self.handle = pc.attach(pipeline, model, self.optimizer, group=group)
        self.data_seed = dist.get_rank() if data_seed is None else data_seed

    def train(self, start, stop):
        """Train from step `start` up to `stop`, and return the flattened weights."""
        for step in range(start, stop):
            batch = torch.randn(4, 16, generator=torch.Generator().manual_seed(100 * step + self.data_seed))
            self.optimizer.zero_grad()
            (self.model(batch) - batch.flip(1)).square().mean().backward()
            self.optimizer.step()
        return flatten(list(self.model.parameters()))

    def copy_values(self):
        """Return the weights, the optimizer's state, the residuals, and the rest of the pipeline's state."""
        state = dict(self.handle.state)
        return {
            "weights": flatten(list(self.model.parameters())),
            "optimizer": flatten(self.optimizer.state_dict()["state"]),
            "residuals": flatten(state.pop("error_feedback", {})),
            "common": flatten(state),
        }

    def copy_training_state(self):
        """Return deep copies of the model's and the optimizer's state dicts.

        Tests save these separately, because the checkpoint of a pipeline that synchronizes gradients omits them.
        """
        return copy.deepcopy((self.model.state_dict(), self.optimizer.state_dict()))

    def load_training_state(self, saved):
        self.model.load_state_dict(saved[0])
        self.optimizer.load_state_dict(saved[1])
