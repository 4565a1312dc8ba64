"""A mixture of experts that routes each token to one rank's expert, with 8 bits per value in both directions.

Run it with `python examples/routed_experts.py`, which starts 4 ranks, or under torchrun. It trains with and without
compression, and prints both losses and the bytes of a step.
"""

import argparse
import os
from collections.abc import Callable
from functools import partial

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn

import ptcollect as pc

FEATURES, WIDTH, CLASSES = 16, 128, 10

Exchange = Callable[[Tensor, list[int]], tuple[Tensor, list[int]]]
"""Sends `sizes[p]` rows to rank p, and returns the rows and the sizes that it has received."""

EXACT: Exchange = pc.ragged_all_to_all
COMPRESSED: Exchange = partial(pc.ragged_all_to_all, codec="sqrt8", backward_codec="sqrt8")


class Mixture(nn.Module):
    """A classifier whose middle layer has one expert on each rank. All other layers are replicated."""

    def __init__(self, exchange: Exchange) -> None:
        super().__init__()
        self.exchange = exchange
        torch.manual_seed(0)
        self.stem = nn.Linear(FEATURES, WIDTH)
        self.router = nn.Linear(WIDTH, dist.get_world_size())
        self.head = nn.Linear(WIDTH, CLASSES)
        torch.manual_seed(1 + dist.get_rank())
        self.expert = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH))

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return the logits, and Switch Transformer's loss for an uneven load."""
        tokens = self.stem(x)
        gates = self.router(tokens).softmax(1)
        gate, destination = gates.max(1)
        sizes = destination.bincount(minlength=gates.shape[1])
        order = destination.argsort()

        visitors, received = self.exchange(tokens.index_select(0, order), sizes.tolist())
        returned, _ = self.exchange(self.expert(visitors), received)

        tokens = tokens.index_add(0, order, gate[order, None] * returned)
        imbalance = len(sizes) * (sizes / len(x) * gates.mean(0)).sum()
        return self.head(tokens), imbalance


class Training:
    """Trains a `Mixture` to imitate a fixed random network, on new samples in each step."""

    def __init__(self, exchange: Exchange, tokens: int) -> None:
        self.model, self.tokens = Mixture(exchange), tokens
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=3e-3)
        # An expert's gradient is already the sum over the tokens of all ranks.
        mean = pc.chain(pc.bucketize(), pc.average())
        self.sync = pc.partition({"expert.*": pc.scale(1 / dist.get_world_size()), "*": mean})
        torch.manual_seed(100)
        self.teacher = nn.Sequential(nn.Linear(FEATURES, 32), nn.Hardshrink(), nn.Linear(32, CLASSES, bias=False))
        self.generator = torch.Generator().manual_seed(dist.get_rank())

    def step(self) -> float:
        """Take one step, and return this rank's loss."""
        x = torch.randn(self.tokens, FEATURES, generator=self.generator)
        with torch.no_grad():
            labels = self.teacher(x).argmax(1)
        logits, imbalance = self.model(x)
        loss = F.cross_entropy(logits, labels)
        self.optimizer.zero_grad()
        (loss + 0.01 * imbalance).backward()
        pc.sync_grads(self.sync, self.model)
        self.optimizer.step()
        return loss.item()


def main(steps: int, tokens: int) -> None:
    """Train twice, and print the mean loss of the last tenth of the steps."""
    for name, exchange in {"float32": EXACT, "sqrt8": COMPRESSED}.items():
        training = Training(exchange, tokens)
        with pc.traffic() as sent:
            losses = torch.tensor([training.step() for _ in range(steps)])
        loss, megabytes = pc.average()((losses[steps * 9 // 10 :].mean().item(), sent.bytes / steps / 1e6))
        if dist.get_rank() == 0:
            print(f"{name}: loss {loss:.4f}, {megabytes:.2f} MB per step and rank")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--tokens", type=int, default=4096, help="per step and rank")
    options = parser.parse_args()
    if "RANK" in os.environ:  # started by torchrun
        dist.init_process_group("gloo")
        main(options.steps, options.tokens)
        dist.destroy_process_group()
    else:
        pc.spmd(main, ranks=4, timeout=None)(options.steps, options.tokens)
