"""The four introductory examples, against one process that trains without ptcollect."""

import re
import runpy
from functools import partial

import pytest
import torch
from torch import nn

from tests.examples.standalone import run_copy
from tests.support import scripts


def build_model():
    return nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 1))


def build_model_without_biases():
    linear = partial(nn.Linear, bias=False)
    return nn.Sequential(linear(16, 32), nn.ReLU(), linear(32, 32), nn.ReLU(), linear(32, 1))


def train_reference(n, build=build_model, optimizer_name="AdamW", clip=torch.inf):
    """Train on the batches of `n` ranks. Return the parameters, and the mean loss of every tenth step."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = build()
    params = list(model.parameters())
    options = {"lr": 0.1, "momentum": 0.7} if optimizer_name == "Muon" else {"lr": 0.01}
    optimizer = getattr(torch.optim, optimizer_name)(params, **options)
    generators = [torch.Generator().manual_seed(1 + rank) for rank in range(n)]
    mean_losses = []
    for _ in range(40):
        batches = [torch.randn(32, 16, generator=generator) for generator in generators]
        losses = [nn.functional.mse_loss(model(batch), batch.sum(1, keepdim=True)) for batch in batches]
        grads_by_rank = [torch.autograd.grad(loss, params) for loss in losses]
        for param, *grads in zip(params, *grads_by_rank, strict=True):
            param.grad = sum(grad.clamp(-clip, clip) for grad in grads) / n
        optimizer.step()
        mean_losses.append(sum(loss.item() for loss in losses) / n)
    return params, mean_losses[9::10]


REFERENCES = {
    "custom_loop.py": train_reference,
    "ddp_hook.py": train_reference,
    "custom_stage.py": partial(train_reference, clip=1.0),
    "sharded_optimizer.py": partial(train_reference, build=build_model_without_biases),
}


def read_losses(output):
    return [float(loss) for loss in re.findall(r"step \d+: mean loss (\S+)", output)]


def check_losses(output, name):
    _, expected = REFERENCES[name](2)
    losses = read_losses(output)
    assert losses == pytest.approx(expected, rel=0.02)
    assert losses != pytest.approx(expected, abs=1e-5), "sqrt8 did not round the gradients"
    assert losses[-1] < losses[0] / 10


@pytest.mark.parametrize("name", ["custom_loop.py", "ddp_hook.py", "custom_stage.py"])
def test_example_losses_match_single_process_training(name):
    check_losses(run_copy(name), name)


def test_without_torchrun_the_example_starts_two_ranks(monkeypatch, capfd):
    monkeypatch.delenv("RANK", raising=False)
    runpy.run_path(str(scripts.EXAMPLES / "custom_loop.py"), run_name="__main__")
    check_losses(capfd.readouterr().out, "custom_loop.py")


@pytest.mark.parametrize("optimizer_name", ["AdamW", "Muon"])
@pytest.mark.parametrize("n", [2, 3])
def test_the_sharded_optimizer_equals_the_unsharded_one(n, optimizer_name):
    _, expected = train_reference(n, build_model_without_biases, optimizer_name)
    losses = read_losses(run_copy("sharded_optimizer.py", "--optimizer", optimizer_name, n=n))
    if optimizer_name == "AdamW":
        assert losses == pytest.approx(expected, abs=1e-5)
    else:  # torch's Muon iterates in bfloat16; test_sharded_optimizer.py compares with float64
        assert losses[:2] == pytest.approx(expected[:2], rel=0.05)
    assert losses[-1] < losses[0] / 10
