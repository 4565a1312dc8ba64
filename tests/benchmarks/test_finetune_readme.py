"""Tests that the `finetune_readme` benchmark can run the training code that it extracts from the README."""

from types import SimpleNamespace

import torch
from torch import Tensor, nn

from benchmarks.cluster.finetune_readme import TITLES, Training, read_programs
from tests.support.ranks import on_ranks


class Model(nn.Linear):
    def forward(self, batch: Tensor, labels: Tensor) -> SimpleNamespace:
        return SimpleNamespace(loss=super().forward(batch).sum())


@on_ranks(2, name=TITLES)
def test_each_readme_program_averages_the_gradients(rank: int, n: int, name: str) -> None:
    model = Model(2, 1)
    model.bias.requires_grad_(False)
    Training(read_programs()[name], model).take_step(torch.tensor([rank, 4.0]))
    expected = torch.tensor([[0.5, 1.0 if name == "stage" else 4.0]])
    torch.testing.assert_close(model.weight.grad, expected, rtol=0, atol=0.03)
    assert model.bias.grad is None
