"""Eight published methods, each as a custom stage that uses only the public API and as a float64 reference.

Each ``loop_*`` reference takes all ranks' gradients as ``[ranks, elements]``, a persistent state dict, and the step.
"""

from dataclasses import dataclass
from typing import ClassVar

import torch

import ptcollect as pc
from ptcollect.codecs import Key

CPU = torch.device("cpu")


def make_zeros(params):
    return {path: torch.zeros_like(p) for path, p in params.items()}


@dataclass(frozen=True, repr=False)
class shifted(pc.Transform):
    """A transform that compresses the difference between the gradient and a running estimate of the gradient.

    `rate` is the step size of the estimate. A rate of 1 gives the EF21 algorithm, and a smaller rate gives DIANA.
    """

    rate: float = 1.0
    stateful = consensus = leafwise = True
    merges: ClassVar = {"own": "new", "mean": "new"}

    def init(self, inner, params):
        return {"own": make_zeros(params), "mean": make_zeros(params), "inner": inner.begin(params)}

    async def update(self, inner, tree, state, comm):
        difference = {path: g - state["own"][path] for path, g in tree.items()}
        change, sent, rest = await pc.deliver(inner, difference, state["inner"], comm)
        own = {path: state["own"][path] + self.rate * sent[path] for path in tree}
        mean = {path: state["mean"][path] + self.rate * change[path] for path in tree}
        return {path: state["mean"][path] + change[path] for path in tree}, {"own": own, "mean": mean, "inner": rest}


def loop_ef21(g, memory, step):
    difference = g - memory.get("shift", 0)
    threshold = difference.abs().sort(descending=True).values[:, g.shape[1] // 4 - 1, None]
    memory["shift"] = memory.get("shift", 0) + difference * (difference.abs() >= threshold)
    return memory["shift"].mean(0)


def loop_diana(g, memory, step):
    shift = memory.get("shift", 0)
    sent = (g - shift).bfloat16().double()
    memory["shift"] = shift + 0.5 * sent
    return (shift + sent).mean(0)


@dataclass(frozen=True, repr=False)
class tracking(pc.Transform):
    """A transform that implements gradient tracking for decentralized training.

    It updates its estimate y of the mean gradient as y = W (y + g - previous g). W is the gossip mixing matrix, and g
    is the local gradient.
    """

    stateful, works_on = True, "gradients"
    merges: ClassVar = {"gap": "sum"}

    def init(self, inner, params):
        return {"gap": make_zeros(params), "inner": inner.begin(params)}

    async def update(self, inner, tree, state, comm):
        y, rest = await inner.apply({path: state["gap"][path] + g for path, g in tree.items()}, state["inner"], comm)
        return y, {"gap": {path: y[path] - g for path, g in tree.items()}, "inner": rest}


def loop_tracking(g, memory, step):
    z = memory.get("y", 0) + g - memory.get("g", 0)
    memory.update(y=(z + z.roll(1, 0) + z.roll(-1, 0)) / 3, g=g)
    return memory["y"]


def sample_clients(step, ranks):
    return torch.randperm(ranks, generator=Key(step, "clients", 0, 0).generator(CPU))[:2]


@dataclass(frozen=True, repr=False)
class fed_adam(pc.Transform):
    """A FedAdam transform: it averages the gradients of two sampled ranks, and returns the Adam update direction."""

    stateful = consensus = uses_step = True
    merges: ClassVar = {"m": "same", "v": "same"}

    def init(self, inner, params):
        return {"m": make_zeros(params), "v": make_zeros(params), "inner": inner.begin(params)}

    async def update(self, inner, tree, state, comm):
        share = (sample_clients(comm.step, comm.size) == comm.rank).sum() * comm.size / 2
        mean, rest = await inner.apply({path: g * share for path, g in tree.items()}, state["inner"], comm)
        m = {path: 0.9 * state["m"][path] + 0.1 * g for path, g in mean.items()}
        v = {path: 0.99 * state["v"][path] + 0.01 * g * g for path, g in mean.items()}
        return {path: m[path] / (v[path].sqrt() + 1e-3) for path in tree}, {"m": m, "v": v, "inner": rest}


def loop_fed_adam(g, memory, step):
    mean = g[sample_clients(step, len(g))].mean(0)
    memory.update(m=0.9 * memory.get("m", 0) + 0.1 * mean, v=0.99 * memory.get("v", 0) + 0.01 * mean**2)
    return memory["m"] / (memory["v"].sqrt() + 1e-3)


def draw_noise(step, shape):
    return 0.1 * torch.randn(shape, generator=Key(step, "noise", 0, 0).generator(CPU), dtype=torch.float64)


@dataclass(frozen=True, repr=False)
class noised(pc.Transform):
    """A transform that adds Gaussian noise to the averaged gradients, as DP-FedAvg does.

    The seed of the noise is not secret, so this test version provides no privacy.
    """

    consensus = uses_step = True

    async def update(self, inner, tree, state, comm):
        mean, rest = await inner.apply(tree, state["inner"], comm)
        return {path: g + draw_noise(comm.step, g.shape).to(g.dtype) for path, g in mean.items()}, {"inner": rest}


def loop_dp(g, memory, step):
    return (g / g.norm(dim=1, keepdim=True).clamp(min=1)).mean(0) + draw_noise(step, g.shape[1])


def require_power_of_two(options, size):
    if size and size & (size - 1):
        raise ValueError(f"expected a power of two of ranks, got {size}")


def list_partners(comm):
    return [comm.rank ^ 1 << bit for bit in range(comm.size.bit_length() - 1)]


async def swap(x, peer, numel, comm, **place):
    return comm.decode((await comm.exchange(send={peer: comm.encode(x, **place)}, recv={peer: numel}))[peer])


@pc.reducer(transpose="self", check=require_power_of_two)
async def halving_doubling(x, comm):
    low, high, given = 0, len(x), []
    for peer in list_partners(comm):
        middle = (low + high) // 2
        (low, high), (a, b) = ((middle, high), (low, middle)) if comm.rank > peer else ((low, middle), (middle, high))
        x[low:high] += await swap(x[a:b], peer, high - low, comm, at=a)
        given.append((peer, a, b))
    x[low:high] /= comm.size
    for peer, a, b in reversed(given):
        x[a:b] = await swap(x[low:high], peer, b - a, comm, at=low, scale=1 / comm.size)
        low, high = min(low, a), max(high, b)
    return x


def add_adaptively(a, b):
    return a + b - a @ b / 2 * (a / (a @ a) + b / (b @ b))


@pc.reducer(averages="unweighted", check=require_power_of_two)
async def adasum(x, comm):
    for peer in list_partners(comm):
        other = await swap(x, peer, len(x), comm)
        x = add_adaptively(x, other) if comm.rank < peer else add_adaptively(other, x)
    return x


def loop_adasum(g, memory, step):
    if len(g) == 1:
        return g[0]
    a, b = (loop_adasum(half, memory, step) for half in g.chunk(2))
    return (1 - a @ b / (2 * a @ a)) * a + (1 - a @ b / (2 * b @ b)) * b


@pc.reducer(averages="unweighted")
async def majority(x, comm):
    peers, own = [rank for rank in range(comm.size) if rank != comm.rank], comm.encode(x)
    packets = await comm.exchange(send=dict.fromkeys(peers, own), recv=dict.fromkeys(peers, len(x)))
    return sum(comm.decode(packet).sign() for packet in (own, *packets.values())).sign()


METHODS = {
    "EF21": (pc.chain(shifted(), pc.bucketize(), pc.compress(pc.codecs.topk(0.25)), pc.all_gather_avg()), loop_ef21),
    "DIANA": (pc.chain(shifted(0.5), pc.compress("bf16"), pc.all_gather_avg()), loop_diana),
    "gradient tracking": (pc.chain(tracking(), pc.gossip_avg("ring")), loop_tracking),
    "FedAdam": (pc.chain(fed_adam(), pc.ring_reduce()), loop_fed_adam),
    "DP-FedAvg": (pc.chain(pc.clip_by_global_norm(1.0), noised(), pc.ring_reduce()), loop_dp),
    "halving-doubling": (halving_doubling(), lambda g, *_: g.mean(0)),
    "Adasum": (adasum(), loop_adasum),
    "majority vote": (pc.chain(pc.compress("sign"), majority()), lambda g, *_: g.sign().sum(0).sign()),
}
