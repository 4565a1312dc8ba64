"""Tests of common training loops (`ROWS`) under each way of synchronizing gradients.

Each loop runs in plain DDP, with `sync_grads`, with DDP's hook and with `overlap`. Then

    the last three end with bitwise identical parameters and state;
    at every step, the residual is exactly the part of the mean gradient that has not been applied;
    they match plain DDP up to rounding without compression, and end close to it with int8 and error feedback.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.utils.checkpoint import checkpoint

import ptcollect as pc
from tests.support import oracle
from tests.support.gathering import at_rank_0
from tests.support.ranks import in_turn, on_ranks
from tests.support.ways_to_synchronise import FSDP, FSDPLoop, Hook, Loop, Overlap, Plain

SYNCS = {
    "dense": pc.chain(pc.bucketize(256), pc.ring_reduce()),
    "int8": pc.chain(pc.error_feedback(), pc.bucketize(256), pc.compress("int8"), pc.ring_reduce()),
}
TOLERANCE = {"dense": 1e-5, "int8": 0.01}
"""The allowed distance from plain DDP's final parameters, as a fraction of the distance that those moved."""


# One training run ---------------------------------------------------------------------------------------------------

DEVICE = "cpu"
"""The device of the models; tests/gpu overrides it."""
STEPS = 3
IN, OUT = 6, 4


def network() -> nn.Sequential:
    return nn.Sequential(nn.Linear(IN, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, OUT))


def batch(step: int, group: Any = None) -> tuple[Tensor, Tensor]:
    """This rank's share of the 16 samples of a step."""
    x = torch.randn(16, IN, generator=torch.Generator("cpu").manual_seed(step), device="cpu")
    y = (x[:, :OUT] - x[:, 1 : OUT + 1]).argmax(dim=1)
    n, rank = dist.get_world_size(group), dist.get_rank(group)
    return x.chunk(n)[rank].to(DEVICE), y.chunk(n)[rank].to(DEVICE)


def loss(net: Callable[[Tensor], Tensor], step: int, group: Any = None) -> Tensor:
    x, y = batch(step, group)
    return F.cross_entropy(net(x).float(), y)


def train(
    way: Plain,
    model: nn.Module,
    forward: Callable[[nn.Module, int], Tensor] = loss,
    *,
    steps: Iterable[int] = (),
    fp16: bool = False,
    **options: Any,
) -> nn.Module:
    """Train `model` in a standard SGD loop, optionally with fp16 loss scaling, synchronizing gradients with `way`."""
    scaler = torch.amp.GradScaler(DEVICE, init_scale=2.0**18, growth_interval=2, enabled=fp16)
    net = way.begin(model.to(DEVICE), scale=scaler.get_scale if fp16 else None, **options)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    scales = []
    for step in steps or range(2 * STEPS if fp16 else STEPS):  # a scaler skips the first steps
        optimizer.zero_grad()
        with torch.autocast(DEVICE, dtype=torch.float16, enabled=fp16):
            scaled = scaler.scale(forward(net, step))
        scaled.backward()
        way.finish()
        scaler.step(optimizer)
        scaler.update()
        scales.append(scaler.get_scale())
    assert min(scales) < 2.0**18, "no step overflowed"
    return model


# Training loops -----------------------------------------------------------------------------------------------------


def fp16_with_a_loss_scaler(way: Plain) -> nn.Module:
    return train(way, network(), fp16=True)


def fp16_and_clipped(way: Plain) -> nn.Module:
    return train(way, network(), fp16=True, limit=0.3)


def bf16_autocast(way: Plain) -> nn.Module:
    def forward(net: nn.Module, step: int) -> Tensor:
        with torch.autocast(DEVICE, dtype=torch.bfloat16):
            return loss(net, step)

    return train(way, network(), forward)


def accumulation(way: Plain) -> nn.Module:
    def forward(net: nn.Module, step: int) -> Tensor:
        with way.no_sync():
            for part in (1, 2):
                (loss(net, 100 * part + step) / 3).backward()
        return loss(net, step) / 3

    return train(way, network(), forward)


def frozen_then_unfrozen(way: Plain) -> nn.Module:
    model, state = network(), None
    for first in range(0, 6, 2):
        model[:3].requires_grad_(first == 2)
        train(way, model, steps=range(first, first + 2), state=state)  # DDP must be made again
        state = way.saved()
    return model


class Heads(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Linear(IN, 16)
        self.heads = nn.ModuleList(nn.Linear(16, OUT) for _ in range(2))

    def forward(self, x: Tensor, head: int) -> Tensor:
        return self.heads[head](self.body(x).tanh())


def fp16_heads_in_turn(way: Plain) -> nn.Module:
    def forward(net: nn.Module, step: int) -> Tensor:
        return loss(lambda x: net(x, step // 2 % 2), step)

    return train(way, Heads(), forward, fp16=True, find_unused_parameters=True)


class Adapted(nn.Module):
    """A linear layer and its low-rank adapter (LoRA, Hu et al. 2021)."""

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        self.layer = layer.requires_grad_(False)
        self.a = nn.Parameter(torch.randn(2, layer.in_features) / 2)
        self.b = nn.Parameter(torch.zeros(layer.out_features, 2))

    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x) + x @ self.a.T @ self.b.T


def lora(way: Plain) -> nn.Module:
    return train(way, nn.Sequential(*(Adapted(x) if isinstance(x, nn.Linear) else x for x in network())))


def batch_norm(way: Plain) -> nn.Module:
    return train(way, nn.Sequential(nn.Linear(IN, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, OUT)))


class Experts(nn.Module):
    """A model with shared first and last layers, and a different expert layer on each rank."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(IN, 16), nn.Linear(16, OUT)
        torch.manual_seed(dist.get_rank())
        self.expert = nn.Linear(16, 16)

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x).tanh()
        return self.last(x + self.expert(x).tanh())


def experts(way: Plain) -> nn.Module:
    return train(way, Experts(), own=("expert.weight", "expert.bias"))


class Checkpointed(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = network()

    def forward(self, x: Tensor) -> Tensor:
        x = checkpoint(self.layers[:2], x, use_reentrant=False)
        return self.layers[4](checkpoint(self.layers[2:4], x, use_reentrant=True))


def checkpointed_activations(way: Plain) -> nn.Module:
    return train(way, Checkpointed())


def compiled(way: Plain) -> nn.Module:
    return train(way, torch.compile(network(), backend="aot_eager"))


class Words(nn.Module):
    def __init__(self, *, sparse: bool = False) -> None:
        super().__init__()
        self.words = nn.Embedding(OUT, 16, sparse=sparse)
        self.out = nn.Linear(16, OUT, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return self.out(self.words(x[:, :OUT].argmax(dim=1)).tanh())


def tied_weights(way: Plain) -> nn.Module:
    model = Words()
    model.out.weight = model.words.weight
    return train(way, model)


def gan(way: Plain) -> nn.Module:
    """Train a GAN. The critic's gradients from the generator's loss are discarded, and must not enter the residual."""
    generator, critic, judging = nn.Linear(IN, IN), network(), type(way)(way.sync)
    make, judge = way.begin(generator.to(DEVICE)), judging.begin(critic.to(DEVICE))
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.1) for model in (generator, critic)]
    for step in range(STEPS):
        critic.zero_grad()
        (judge(make(batch(step)[0]).detach()).mean() - loss(judge, step)).backward()
        judging.finish()
        optimizers[1].step()
        generator.zero_grad()
        with judging.no_sync():
            judge(make(batch(step)[0])).square().mean().backward()
        way.finish()
        optimizers[0].step()
    return generator


def another_default_device(way: Plain) -> nn.Module:
    """Train a CPU model under another default device, as after `torch.set_default_device("cuda")`.

    The default is "meta", so using the values of any tensor that is created on it fails.
    """
    model = network()
    with torch.device("meta"):
        train(way, model)
        way.saved()
    return model


def train_with_restarts(way: Plain, *sizes: int) -> nn.Module:
    """Train at each world size in `sizes` in turn, resuming from a checkpoint each time."""
    model, state = network(), None
    for leg, size in enumerate(sizes):
        group = dist.new_group(range(size))
        if dist.get_rank() < size:
            steps = range(leg * STEPS, (leg + 1) * STEPS)
            train(way, model, lambda net, step, g=group: loss(net, step, g), steps=steps, group=group, state=state)
            state = way.saved()
        torch.save([model.state_dict(), state], file := io.BytesIO())
        weights, state = torch.load(io.BytesIO(at_rank_0(file.getvalue)), "cpu", weights_only=False)
        model.load_state_dict(weights)
    return model


def resumed_on_more_ranks(way: Plain) -> nn.Module:
    return train_with_restarts(way, dist.get_world_size() // 2, dist.get_world_size())


def resumed_on_fewer_ranks(way: Plain) -> nn.Module:
    return train_with_restarts(way, dist.get_world_size(), dist.get_world_size() // 2)


ROWS = (
    fp16_and_clipped,
    bf16_autocast,
    accumulation,
    frozen_then_unfrozen,
    fp16_heads_in_turn,
    lora,
    batch_norm,
    experts,
    checkpointed_activations,
    compiled,
    tied_weights,
    gan,
    another_default_device,
    resumed_on_more_ranks,
    resumed_on_fewer_ranks,
)


# Tests --------------------------------------------------------------------------------------------------------------


@on_ranks(2, 2, 2, 2, 2, 3, row=ROWS, sync=["int8"])
def test_all_sync_methods_agree_bitwise_and_stay_close_to_plain_ddp(
    rank: int, n: int, row: Callable[[Plain], nn.Module], sync: str
):
    plain, loop, *others = [way(SYNCS[sync]) for way in (Plain, Loop, Hook, Overlap)]
    expected, actual = run_training_loop(row, plain), run_training_loop(row, loop)
    assert_near_plain_ddp(plain, expected, actual, TOLERANCE[sync])
    for way in others:
        name, other = type(way).__name__, run_training_loop(row, way)
        assert oracle.same_bits(other, actual), f"{name}: {other}, and in a loop {actual}"
        oracle.same_state(way.state(), loop.state(), f"{name}, state")


@on_ranks(2, row=(fp16_and_clipped, bf16_autocast, batch_norm, experts, gan))
def test_uncompressed_training_matches_plain_ddp(rank: int, n: int, row: Callable[[Plain], nn.Module]):
    """Covers the training loops that the random programs of test_differential.py do not generate."""
    plain, loop = Plain(SYNCS["dense"]), Loop(SYNCS["dense"])
    assert_near_plain_ddp(plain, run_training_loop(row, plain), run_training_loop(row, loop), TOLERANCE["dense"])


@on_ranks(2, codec=("fp16", "low rank"))
def test_grad_scaler_with_fp16_or_low_rank_compression_stays_close_to_plain_ddp(rank: int, n: int, codec: str):
    # pytorch#136009, fairscale#179, CocktailSGD#2: what overflowed stayed in residuals and bases.
    lossy = pc.compress("fp16") if codec == "fp16" else pc.low_rank(4)
    plain, loop = Plain(pc.ring_reduce()), Loop(pc.chain(pc.error_feedback(), lossy, pc.ring_reduce()))
    assert_near_plain_ddp(
        plain, run_training_loop(fp16_with_a_loss_scaler, plain), run_training_loop(fp16_with_a_loss_scaler, loop), 0.02
    )


@on_ranks(2, 4, row=(fp16_with_a_loss_scaler, accumulation), sync=in_turn(SYNCS))
def test_fsdp2_trains_as_plain_ddp(rank: int, n: int, row: Callable[[Plain], nn.Module], sync: str):
    plain, loop, hooked = [way(SYNCS[sync]) for way in (Plain, FSDPLoop, FSDP)]
    expected, actual = run_training_loop(row, plain), run_training_loop(row, loop)
    assert_near_plain_ddp(plain, expected, actual, TOLERANCE[sync])
    assert oracle.same_bits(run_training_loop(row, hooked), actual)
    oracle.same_state(hooked.state(), loop.state(), "state")


def run_training_loop(row: Callable[[Plain], nn.Module], way: Plain) -> dict[str, Tensor]:
    """Run the training loop `row` with the synchronization method `way`, and return the final parameters."""
    torch.manual_seed(0)
    params = {name: p.detach() for name, p in row(way).named_parameters()}
    return {name: p.full_tensor() if isinstance(p, DTensor) else p for name, p in params.items()}


def assert_near_plain_ddp(plain: Plain, wanted: dict[str, Tensor], ended: dict[str, Tensor], tolerance: float) -> None:
    """Assert that the parameters `ended` are close to plain DDP's, `wanted`, relative to how far those moved."""
    distance_moved = torch.stack([(p - plain.began[name]).norm() for name, p in wanted.items()]).norm()
    error = torch.stack([(p - ended[name]).norm() for name, p in wanted.items()]).norm()
    assert error <= tolerance * distance_moved, f"{float(error / distance_moved):.2g} of the way from plain DDP"
