"""Decentralized SGD by topology: one per-rank function, on 256 virtual ranks or under torchrun.

    python examples/virtual_gossip.py [--ranks 256] [--output virtual_gossip.png]
    torchrun --standalone --nproc-per-node 4 examples/virtual_gossip.py

Each rank holds a few of scikit-learn's digits (Alpaydin and Kaynak, UCI), so it depends on its neighbours.
"""

import argparse
import os

import torch
import torch.distributed as dist
import torch.nn.functional as F
from matplotlib.figure import Figure
from sklearn.datasets import load_digits

import ptcollect as pc

MEAN = pc.ring_reduce()
PIPELINES = {"exact mean": MEAN} | {name: pc.gossip_avg(name) for name in ("one_peer_exponential", "torus", "ring")}
EVERY = 5  # steps between evaluations


def step(sync, params, state, images, labels):
    """One rank's local step of SGD, then one step of gossip."""
    grads = torch.func.grad(lambda p: F.cross_entropy(images @ p, labels))(params)
    return sync.update(params - 0.5 * grads, state)


def train(images, labels, *, sync, test, steps):
    """Run one rank, and return the mean test accuracy of all ranks' models over time."""
    params = torch.zeros(64, 10)
    state, accuracies = sync.init(params), []
    for number in range(1, steps + 1):
        params, state = step(sync, params, state, images, labels)
        if number % EVERY == 0:
            accuracies.append(((test[0] @ params).argmax(1) == test[1]).float().mean())
    return MEAN(torch.stack(accuracies))


def load(ranks):
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    training = order[: 1536 // ranks * ranks].view(ranks, -1)
    return [(images[rows].float() / 16, labels[rows]) for rows in (training, order[1536:])]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=256, help="virtual ranks, up to 1536")
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--output", help="file for the picture")
    args = parser.parse_args()
    rank, ranks = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", args.ranks))
    if not 1 <= ranks <= 1536 or args.steps < EVERY:
        parser.error(f"expected 1 to 1536 ranks and at least {EVERY} steps")
    (images, labels), test = load(ranks)
    runs = [{"sync": sync, "test": test, "steps": args.steps} for sync in PIPELINES.values()]
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
        curves = [train(images[rank], labels[rank], **options) for options in runs]
        dist.destroy_process_group()
    else:
        curves = [pc.vmap(train)(images, labels, **options)[0] for options in runs]
    if rank:
        return

    figure = Figure(figsize=(7.5, 3.2), layout="constrained")
    axes = figure.subplots()
    for name, curve in zip(PIPELINES, curves, strict=True):
        print(f"{name:22}{curve[-1]:.1%}")
        axes.plot(range(EVERY, args.steps + 1, EVERY), 100 * curve, label=name)
    axes.set(xlabel="step", ylabel="mean test accuracy (%)", title=f"{ranks} ranks with {labels.shape[1]} samples each")
    figure.legend(loc="outside right center")
    if args.output:
        figure.savefig(args.output, dpi=110)


if __name__ == "__main__":
    main()
