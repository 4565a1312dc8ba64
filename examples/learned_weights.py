"""Learn each rank's weight in the mean by hypergradient, so that a rank with corrupted labels loses its weight.

    python examples/learned_weights.py [--output learned_weights.png]

Eight virtual ranks train a linear classifier on scikit-learn's digits (Alpaydin and Kaynak, UCI). The loss on a small
clean set after one synchronized step is differentiated with respect to ``weight=``.
"""

import argparse

import torch
import torch.nn.functional as F
from matplotlib.figure import Figure
from sklearn.datasets import load_digits

import ptcollect as pc

RANKS, CORRUPTED, STEPS = 8, 3, 100
MEAN = pc.ring_reduce()


def loss(params, images, labels):
    return F.cross_entropy(images @ params, labels)


def step(params, weight, images, labels):
    """One rank's step of SGD."""
    return params - MEAN(torch.func.grad(loss)(params, images, labels), weight=weight)


def train(shards, validation, test, weight_lr):
    """Return the ranks' weights and the test loss at every step."""
    params, logits = torch.zeros(64, 10), torch.zeros(RANKS, requires_grad=True)
    optimizer, weights, losses = torch.optim.SGD([logits], lr=weight_lr), [], []
    for _ in range(STEPS):
        updated = pc.vmap(step, (None, 0, 0, 0))(params, logits.sigmoid(), *shards)[0]
        optimizer.zero_grad()
        loss(updated, *validation).backward()
        optimizer.step()
        params = updated.detach()
        weights.append(F.normalize(logits.detach().sigmoid(), p=1, dim=0))
        losses.append(loss(params, *test).item())
    return torch.stack(weights), losses


def plot(weights, losses, output):
    figure = Figure(figsize=(9, 3.2), layout="constrained")
    left, right = figure.subplots(1, 2)
    left.plot(weights, color="tab:gray")[0].set_label("clean ranks")
    left.plot(weights[:, CORRUPTED], color="tab:red", label=f"rank {CORRUPTED}: corrupted labels")
    for name, curve in losses.items():
        right.plot(curve, label=name)
    for axes, label in ((left, "share of the mean"), (right, "test loss")):
        axes.set(xlabel="step", ylabel=label, ylim=0)
        axes.legend()
    figure.savefig(output, dpi=110)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--output", help="file for the picture")
    output = parser.parse_args().output
    torch.manual_seed(0)
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    training, validation, test = torch.randperm(len(labels)).split([1200, 100, 497])
    data = [(images[rows].float() / 16, labels[rows]) for rows in (training.view(RANKS, -1), validation, test)]
    data[0][1][CORRUPTED].add_(1).remainder_(10)

    (_, equal), (weights, learned) = train(*data, weight_lr=0.0), train(*data, weight_lr=50.0)
    print("shares:", *(f"{share:.3f}" for share in weights[-1]))
    print(f"test loss: {equal[-1]:.3f} with equal weights, {learned[-1]:.3f} with learned ones")
    if output:
        plot(weights, {"equal weights": equal, "learned weights": learned}, output)


if __name__ == "__main__":
    main()
