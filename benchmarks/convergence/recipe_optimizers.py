"""The per-rank (inner) optimizers with which the `recipes` benchmark trains the model of `byte_model.py`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor, nn

MATRICES = ("first.weight", "second.weight")
"""The hidden weight matrices. All of the papers train embeddings, biases and the last layer with Adam."""


def adam(model: nn.Module) -> Sequence[torch.optim.Optimizer]:
    """Adam for all parameters."""
    return [_adam([*model.parameters()])]


def slow_adam(model: nn.Module) -> Sequence[torch.optim.Optimizer]:
    """Return Adam with half the learning rate, for longer runs."""
    return [_adam([*model.parameters()], lr=0.005)]


def muon(model: nn.Module) -> Sequence[torch.optim.Optimizer]:
    """Muon for the hidden matrices, Adam for the rest."""
    hidden, others = _split(model)
    steps = torch.optim.Muon(hidden, lr=0.015, weight_decay=0.0, adjust_lr_fn="match_rms_adamw")
    return [steps, _adam(others)]


def signs(model: nn.Module) -> Sequence[torch.optim.Optimizer]:
    """Return sign SGD, the inner optimizer of DeMo."""
    return [_Signs(model.parameters(), lr=0.004)]


def one_bit_adam(model: nn.Module) -> Sequence[torch.optim.Optimizer]:
    """Return an Adam whose variance estimate is frozen after 150 steps."""
    return [_OneBitAdam(model.parameters(), warm_up=150)]


def dion(model: nn.Module) -> Sequence[torch.optim.Optimizer]:
    """Return optimizers that apply Dion's synchronized update to the hidden matrices, and Adam to the rest."""
    hidden, others = _split(model)
    return [_Updates(hidden, lr=0.1), _adam(others)]


class _Simple(torch.optim.Optimizer):
    """Base class of optimizers that subtract ``lr * self.update(grad)`` from each parameter."""

    def __init__(self, parameters: Iterable[nn.Parameter], lr: float) -> None:
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.sub_(self.update(parameter.grad), alpha=group["lr"])

    def update(self, gradient: Tensor) -> Tensor:
        raise NotImplementedError


class _Signs(_Simple):
    def update(self, gradient: Tensor) -> Tensor:
        return gradient.sign()


class _Updates(_Simple):
    def update(self, gradient: Tensor) -> Tensor:
        return gradient * (gradient.shape[0] / gradient.shape[1]) ** 0.5


class _OneBitAdam(torch.optim.Adam):
    def __init__(self, parameters: Iterable[nn.Parameter], warm_up: int) -> None:
        super().__init__(parameters, lr=0.01, betas=(0.9, 0.95))
        self.left = warm_up

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        if self.left:
            self.left -= 1
            super().step()
            return
        for group in self.param_groups:
            for parameter in group["params"]:
                variance = self.state[parameter]["exp_avg_sq"]
                # Signs are noise where the variance is near 0.
                size = variance.clamp(min=0.1 * float(variance.mean())).sqrt()
                parameter.addcdiv_(parameter.grad, size, value=-group["lr"])


def _adam(parameters: list[nn.Parameter], lr: float = 0.01) -> torch.optim.Optimizer:
    return torch.optim.Adam(parameters, lr=lr, betas=(0.9, 0.95), fused=True)


def _split(model: nn.Module) -> tuple[list[nn.Parameter], list[nn.Parameter]]:
    named = dict(model.named_parameters())
    return [named[name] for name in MATRICES], [p for name, p in named.items() if name not in MATRICES]
