"""A first moment that is averaged without the second leaves a state that the optimizer itself could have reached."""

import pytest
import torch

import ptcollect as pc
from tests.support.gathering import gather_objects
from tests.support.ranks import on_ranks

RATE = 1e-3


class OtherAdam(torch.optim.Adam):
    """An Adam from another library."""


class Adopt(torch.optim.Optimizer):
    """ADOPT (Taniguchi et al. 2024), which has Adam's keys, but normalizes the gradient before its momentum."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr, "betas": (0.9, 0.999)})

    @torch.no_grad()
    def step(self):
        for param in self.param_groups[0]["params"]:
            state = self.state[param]
            if not state:
                state.update(exp_avg=torch.zeros_like(param), exp_avg_sq=param.grad.square())
                continue
            normalized = param.grad / state["exp_avg_sq"].sqrt().clamp(min=1e-6)
            state["exp_avg"].lerp_(normalized.clamp(-1, 1), 0.1)
            param.sub_(state["exp_avg"], alpha=RATE)
            state["exp_avg_sq"].lerp_(param.grad.square(), 0.001)


OPTIMIZERS = {name: getattr(torch.optim, name) for name in ("AdamW", "NAdam", "RAdam", "Adamax")}
OPTIMIZERS |= {"other": OtherAdam, "ADOPT": Adopt}


def start(rank, kind, **options):
    """Return a table in which each rank has gradients for one row, as for the tokens of an untied embedding."""
    model = torch.nn.ParameterDict({"table": torch.zeros(2, 3)})
    model["table"].grad = torch.zeros(2, 3)
    model["table"].grad[rank] = 0.01 * (1 + rank)
    optimizer = OPTIMIZERS[kind](model.parameters(), RATE)
    return model["table"], optimizer, pc.attach("recipes.local_sgd(8)", model, optimizer, **options)


@on_ranks(2, kind=("AdamW", "NAdam", "RAdam", "Adamax", "other"), by=("round", "finish"))
def test_the_step_after_a_lone_first_moment_is_of_the_usual_size(rank, n, kind, by):
    table, optimizer, handle = start(rank, kind, optimizer_state=["exp_avg"])
    for _ in range(8 if by == "round" else 6):
        optimizer.step()
    if by == "finish":
        handle.finish()
    assert torch.equal(*gather_objects(optimizer.state[table]["exp_avg"]))
    before = table.detach().clone()
    optimizer.step()
    assert (table - before).abs().max() < 3 * RATE
    handle.finish()
    handle.remove()


@on_ranks(2, kind=("AdamW", "ADOPT"))
def test_a_second_moment_changes_only_where_adam_could_not_have_had_it(rank, n, kind):
    table, optimizer, handle = start(rank, kind, optimizer_state={"exp_avg": 8, "exp_avg_sq": 16})
    for _ in range(8):
        optimizer.step()
    first, second = (optimizer.state[table][key][:, 0].tolist() for key in ("exp_avg", "exp_avg_sq"))
    own = (0.01 * (1 + rank)) ** 2 * (1 if kind == "ADOPT" else 1 - 0.999**8)
    assert second[rank] == pytest.approx(own, rel=1e-4)
    # Of all gradients with a given first moment, these have the least second one.
    ages = torch.arange(2000, dtype=torch.float64)
    grads = (0.9 / 0.999) ** ages
    grads *= first[1 - rank] / (0.1 * 0.9**ages * grads).sum()
    least = float((0.001 * 0.999**ages * grads**2).sum())
    assert second[1 - rank] == (0 if kind == "ADOPT" else pytest.approx(least, rel=1e-4))
    handle.remove()
