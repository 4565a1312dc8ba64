"""A mixture of experts (MoE): every rank has experts of its own, and all have the router.

Run it with `python examples/experts.py`, which starts 2 ranks, or `torchrun --nproc-per-node 2 examples/experts.py`.
"""

import os

import torch
import torch.distributed as dist
import torch.nn.functional as F

import ptcollect as pc

STEPS, WIDTH, EXPERTS = 30, 16, 5


class Sum(torch.autograd.Function):
    """The sum of a tensor over all ranks, and of its gradient."""

    @staticmethod
    def forward(ctx: object, x: torch.Tensor) -> torch.Tensor:
        """Add up `x`."""
        total = x.clone()
        dist.all_reduce(total)
        return total

    @staticmethod
    def backward(ctx: object, gradient: torch.Tensor) -> torch.Tensor:
        """Add up what each rank wants changed."""
        return Sum.forward(ctx, gradient)


class Experts(torch.nn.Module):
    """Some of the experts, and the router for all of them."""

    def __init__(self, mine: range) -> None:
        super().__init__()
        torch.manual_seed(0)
        everyone = [torch.nn.Linear(WIDTH, WIDTH) for _ in range(EXPERTS)]
        self.experts = torch.nn.ModuleDict({str(number): everyone[number] for number in mine})  # by global number
        self.stem = torch.nn.Linear(WIDTH, WIDTH)
        self.router = torch.nn.Linear(WIDTH, EXPERTS)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """The mean of all experts for each token, weighted by the router."""
        tokens = torch.tanh(self.stem(x))
        if len(self.experts) == EXPERTS:
            return self.mixed(tokens)
        rank, world_size = dist.get_rank(), dist.get_world_size()
        own = [tokens if other == rank else torch.zeros_like(tokens) for other in range(world_size)]
        everyones = Sum.apply(torch.cat(own))  # the tokens of all ranks visit the experts of each
        return Sum.apply(self.mixed(everyones)).chunk(world_size)[rank]

    def mixed(self, tokens: torch.Tensor) -> torch.Tensor:
        """What the experts that are here add to the mean."""
        weights = self.router(tokens).softmax(dim=1)
        return sum(weights[:, int(number), None] * expert(tokens) for number, expert in self.experts.items())


def main() -> None:
    """Train with experts on all ranks, and in one process that has all experts and all the data."""
    rank, world_size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(1)
    inputs = torch.randn(32 * world_size, WIDTH)
    targets = inputs.flip(1).square()

    alone = Experts(range(EXPERTS))
    train(alone, inputs, targets, pc.clip_by_global_norm(1.0))

    # An expert gets gradients from the tokens of all ranks, and the loss is the mean over ranks. What is not sent need
    # not match, and the norm is that of the whole model: all experts, and once what all ranks have.
    sync = pc.chain(
        pc.partition({"experts.*": pc.scale(1 / world_size), "*": pc.chain(pc.bucketize(), pc.ring_reduce())}),
        pc.clip_by_global_norm(1.0),
    )
    model = Experts(range(EXPERTS * rank // world_size, EXPERTS * (rank + 1) // world_size))
    loss = train(model, inputs.chunk(world_size)[rank], targets.chunk(world_size)[rank], sync)

    wanted = dict(alone.named_parameters())
    difference = max((p - wanted[name]).abs().max().item() for name, p in model.named_parameters())
    experts = ", ".join(model.experts)
    line = f"rank {rank} with the experts {experts}: loss {loss:.4f}, {difference:.1e} from one process"
    print(line + "\n", end="")  # a single write, so that the ranks' lines do not interleave
    if difference > 1e-5:
        raise SystemExit(f"rank {rank}: parameters differ from those of one process")


def train(model: torch.nn.Module, inputs: torch.Tensor, targets: torch.Tensor, sync: pc.Pipeline) -> float:
    """Plain steps of SGD."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss = F.mse_loss(model(inputs), targets)
        loss.backward()
        pc.sync_grads(sync, model)
        optimizer.step()
    return loss.item()


if __name__ == "__main__":
    if "RANK" in os.environ:  # started by torchrun
        dist.init_process_group("gloo")
        main()
        dist.destroy_process_group()
    else:
        pc.spmd(main, ranks=2, timeout=None)()
