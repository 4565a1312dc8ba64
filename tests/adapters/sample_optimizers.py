"""Small versions of third-party optimizers that keep copies of the weights, wrap others, or communicate."""

from collections import OrderedDict

import torch
import torch.distributed as dist
from torch.optim import Optimizer

from tests.adapters.replicas import LR


class _Elementwise(Optimizer):
    def __init__(self, model, **defaults):
        super().__init__(model.parameters(), {"lr": LR, **defaults})

    @torch.no_grad()
    def step(self):
        for param in self.param_groups[0]["params"]:
            self.update(param, self.state[param], self.param_groups[0])


class MasterSGD(_Elementwise):
    """SGD on master weights, which the optimizer state stores under `key`."""

    def update(self, param, state, group):
        master = state.setdefault(group["key"], param.to(group["dtype"], copy=True))
        param.copy_(master.sub_(param.grad, alpha=group["lr"]))


class DisplacementSGD(_Elementwise):
    """SGD that stores master weights as offsets from the initial weights.

    Comparing the optimizer state with the parameters therefore does not reveal the master weights.
    """

    def __init__(self, model):
        super().__init__(model)
        self.initial = {param: param.detach().clone() for param in model.parameters()}

    def update(self, param, state, group):
        displacement = state.setdefault("displacement", torch.zeros_like(param))
        param.copy_(self.initial[param] + displacement.sub_(param.grad, alpha=group["lr"]))


class ScheduleFreeSGD(_Elementwise):
    """Schedule-free SGD, whose weights interpolate between the iterate ``z`` and its running mean."""

    def __init__(self, model):
        super().__init__(model, weight_sum=0.0, train_mode=True)

    def train(self):
        self.switch_mode(True, 1 - 0.9)

    def eval(self):
        self.switch_mode(False, 1 - 1 / 0.9)

    @torch.no_grad()
    def switch_mode(self, train_mode, weight):
        if self.param_groups[0]["train_mode"] != train_mode:
            self.param_groups[0]["train_mode"] = train_mode
            for param, state in self.state.items():
                param.lerp_(state["z"], weight)

    def step(self):
        self.param_groups[0]["weight_sum"] += 1
        super().step()

    def update(self, param, state, group):
        z, share = state.setdefault("z", param.clone()), 1 / group["weight_sum"]
        param.lerp_(z, share).add_(param.grad, alpha=group["lr"] * (0.9 * (1 - share) - 1))
        z.sub_(param.grad, alpha=group["lr"])


class FtrlLike(_Elementwise):
    """An FTRL-like optimizer whose state ``z`` is a sum of gradients, not a copy of the weights."""

    def update(self, param, state, group):
        param.sub_(state.setdefault("z", torch.zeros_like(param)).add_(param.grad), alpha=group["lr"] / 4)


class BroadcastingSGD(_Elementwise):
    """Updates each parameter on one rank and sends it to the others, as distributed Muon does."""

    def update(self, param, state, group):
        owner = param.numel() % dist.get_world_size()
        dist.broadcast(param.sub_(param.grad, alpha=group["lr"]), owner)


class Lookahead:
    """A Lookahead wrapper around SGD that does not subclass `Optimizer`."""

    def __init__(self, model):
        self.inner = torch.optim.SGD(model.parameters(), lr=LR)
        self.param_groups, self.state, self.steps = self.inner.param_groups, self.inner.state, 0

    @torch.no_grad()
    def step(self):
        params = self.param_groups[0]["params"]
        slow = [self.state[param].setdefault("slow_buffer", param.clone()) for param in params]
        self.inner.step()
        self.steps += 1
        if self.steps % 2 == 0:
            for param, weight in zip(params, slow, strict=True):
                param.copy_(weight.lerp_(param, 0.5))


class LookaheadWithoutHooks(Lookahead, Optimizer):
    """A Lookahead optimizer whose step hooks can be registered but never run, as it skips ``Optimizer.__init__``."""

    def __init__(self, model):
        Lookahead.__init__(self, model)
        self._optimizer_step_pre_hooks, self._optimizer_step_post_hooks = OrderedDict(), OrderedDict()


class Container(Optimizer):
    """An optimizer that wraps one SGD per layer, and uses a custom state dict format."""

    def __init__(self, model):
        super().__init__(model.parameters(), {})
        self.parts = {f"layer {i}": torch.optim.SGD(x.parameters(), LR, 0.5) for i, x in enumerate(model[::2])}

    def step(self):
        for part in self.parts.values():
            part.step()

    def state_dict(self):
        return {name: part.state_dict() for name, part in self.parts.items()}

    def load_state_dict(self, saved):
        for name, part in self.parts.items():
            part.load_state_dict(saved[name])
