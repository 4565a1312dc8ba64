"""A small training loop, and a reference that runs all its replicas in one process, in float64 and with torch alone."""

import copy

import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc

LR, OUTER_LR = 0.1, 0.7
MEAN = pc.chain(pc.bucketize(), pc.ring_reduce())


def build_diloco(every, outer_lr=OUTER_LR):
    return pc.chain(pc.diloco(every, outer=pc.sgd(outer_lr)), MEAN)


def build_model(seed=0, width=5):
    """Return three layers whose odd width gives uneven shards."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 4))


def build_sgd(model):
    return torch.optim.SGD(model.parameters(), lr=LR)


def make_batch(model, step, rank):
    x = torch.randn(6, 4, generator=torch.Generator().manual_seed(100 * step + rank))
    return x.to(next(model.parameters()).dtype)


def compute_loss(model, step, rank):
    """Return a loss whose minimum depends on the rank, so that replicas move apart quickly."""
    x = make_batch(model, step, rank)
    return (model(x) - x - (-1) ** rank * (1 + rank / 2)).square().mean()


def take_step(model, optimizer, step, rank):
    model.zero_grad()
    compute_loss(model, step, rank).backward()
    optimizer.step()


def train(model, optimizer, steps, take_step=take_step):
    for step in steps:
        take_step(model, optimizer, step, dist.get_rank())


def take_gan_step(model, optimizers, step, rank, n_critic=1, clip=None):
    """Train the critic ``model[1]`` `n_critic` times, and then the generator ``model[0]``."""
    generator, critic = model
    for turn in range(n_critic):
        x = make_batch(model, n_critic * step + turn, rank)
        critic.zero_grad()
        (critic(generator(x).detach()).mean() - critic(x + rank + 1).mean()).backward()
        optimizers[0].step()
        for param in critic.parameters() if clip else ():
            param.data.clamp_(-clip, clip)
    generator.zero_grad()
    (-critic(generator(x)).mean()).backward()
    optimizers[1].step()


def build_gan():
    return nn.ModuleList([build_model(0), build_model(1)])


def build_gan_optimizers(model):
    return [torch.optim.SGD(part.parameters(), lr=0.02) for part in (model[1], model[0])]


def flatten(tensors):
    """Return a copy of `tensors`, or of a module's parameters, as one float64 vector."""
    tensors = tensors.parameters() if isinstance(tensors, nn.Module) else tensors
    return torch.cat([(x.full_tensor() if hasattr(x, "full_tensor") else x).detach().double().ravel() for x in tensors])


def assert_close(actual, expected, atol=1e-5):
    """Compare two modules, or two lists of tensors."""
    torch.testing.assert_close(flatten(actual), flatten(expected), rtol=0, atol=atol)


def assert_equal_on_ranks(tensors, group=None):
    local = flatten(tensors)
    gathered = [torch.empty_like(local) for _ in range(dist.get_world_size(group))]
    dist.all_gather(gathered, local, group)
    torch.testing.assert_close(gathered, [local] * len(gathered), rtol=0, atol=0)


def save_on_first_rank(*parts):
    """Broadcast rank 0's state dicts of `parts` and return them, to imitate a checkpoint that only rank 0 writes."""
    saved = [copy.deepcopy([part.state_dict() for part in parts])]
    dist.broadcast_object_list(saved)
    return saved[0]


def load(saved, *parts):
    for part, state in zip(parts, saved, strict=True):
        part.load_state_dict(copy.deepcopy(state))


def raise_second_moment(state, beta1, beta2):
    """Raise Adam's second moment to the least that any sequence of gradients with this first moment would give."""
    ages = torch.arange(1000, dtype=torch.float64)
    grads = (beta1 / beta2) ** ages  # where the Cauchy-Schwarz inequality is tight
    first, second = (1 - beta1) * (beta1**ages * grads).sum(), (1 - beta2) * (beta2**ages * grads**2).sum()
    state["exp_avg_sq"].clamp_(min=second * (state["exp_avg"] / first) ** 2)


class Reference:
    """A single-process reference implementation of DiLoCo on `n` copies of `model`, with SGD as the outer optimizer.

    Each outer step also adds the parameters' change to the optimizer state entries named in `moved`.

    ``outer_lr=1`` gives local SGD. Adding ``every=1``, with plain SGD as the inner optimizer, gives gradient averaging.
    """

    def __init__(self, n, every=1, outer_lr=1.0, *, model=None, build_optimizer=build_sgd, moved=(), averaged=()):
        model = build_model() if model is None else model
        self.models = [copy.deepcopy(model).double() for _ in range(n)]
        self.optimizers = [build_optimizer(each) for each in self.models]
        self.anchors = [param.detach().clone() for param in self.models[0].parameters()]
        self.every, self.outer_lr, self.moved, self.averaged = every, outer_lr, moved, averaged

    def train(self, steps, take_step=take_step):
        for step in steps:
            for rank, (model, optimizer) in enumerate(zip(self.models, self.optimizers, strict=True)):
                take_step(model, optimizer, step, rank)
            if (step + 1) % self.every == 0:
                self.run_round(self.outer_lr)
        return self

    @torch.no_grad()
    def run_round(self, outer_lr=1.0):
        for anchor, *params in zip(self.anchors, *(model.parameters() for model in self.models), strict=True):
            anchor.lerp_(torch.stack(params).mean(0), outer_lr)
            for key in self.averaged:
                entries = [each.state[param][key] for each, param in zip(self.optimizers, params, strict=True)]
                mean = torch.stack(entries).mean(0)
                for entry in entries:
                    entry.copy_(mean)
            for optimizer, param in zip(self.optimizers, params, strict=True):
                if "exp_avg" in self.averaged and "exp_avg_sq" not in self.averaged:
                    raise_second_moment(optimizer.state[param], *optimizer.defaults["betas"])
                for key in self.moved:
                    optimizer.state[param][key] += anchor - param
                param.copy_(anchor)
        return self
