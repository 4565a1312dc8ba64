"""A small model, its wrappers, and the same training in float64 on the CPU as the oracle."""

import functools
import warnings

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import ptcollect as pc
from tests.adapters.replicas import OUTER_LR, Reference

WIDTH = 24
LEARNING_RATE = 0.1
STEPS = 4
TOLERANCES = {"dense": 1e-5, "bf16": 0.02, "fp16": 0.002, "int8": 0.02, "sqrt8": 0.02, "sqrt5": 0.15, "sqrt4": 0.3}
"""The upper bound on `measure_error` for each preset pipeline."""


def build_model():
    """Return the same three layers on every rank, on the CPU."""
    torch.default_generator.manual_seed(0)
    return nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(3)))


def build_sgd(model):
    return torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)


def make_batch(rank, step):
    """Return inputs on the CPU that differ by rank and step."""
    return torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(1000 * step + rank), device="cpu")


def compute_loss(model, x):
    return (model(x).to(x.dtype) - x.flip(1)).square().mean()


def wrap_model(wrapper, model, **options):
    """Move a Sequential to the current GPU, and wrap it: "plain", "ddp", "fsdp", or "hsdp" with two shards."""
    model = model.cuda()
    if wrapper == "plain":
        return model
    if wrapper == "ddp":
        return nn.parallel.DistributedDataParallel(model, device_ids=[torch.cuda.current_device()], **options)
    warnings.filterwarnings("ignore", "FSDP2-wrapped module")  # of outputs that are views; none is changed in place
    for module in (*model, model):
        fully_shard(module, mesh=build_mesh(wrapper), **options)
    return model


def build_mesh(wrapper):
    return _build_mesh_once(wrapper, dist.group.WORLD)


@functools.cache
def _build_mesh_once(wrapper, world):
    n = world.size()
    shape, names = {"fsdp": ((n,), ("shard",)), "hsdp": ((n // 2, 2), ("replicate", "shard"))}[wrapper]
    return init_device_mesh("cuda", shape, mesh_dim_names=names)


def train(model, optimizer, steps, device="cuda"):
    """Take one optimizer step on this rank's batch for each index in `steps`."""
    for step in steps:
        optimizer.zero_grad()
        compute_loss(model, make_batch(dist.get_rank(), step).to(device)).backward()
        optimizer.step()


def train_on_cpu(n, steps):
    """Return the weights after `steps` steps of SGD on the mean loss of `n` ranks, in float64."""
    model = build_model().double()
    optimizer = build_sgd(model)
    for step in range(steps):
        optimizer.zero_grad()
        (sum(compute_loss(model, make_batch(rank, step).double()) for rank in range(n)) / n).backward()
        optimizer.step()
    return gather_weights(model)


def train_diloco_on_cpu(replicas, steps):
    """Run a float64 DiLoCo reference on the CPU, with an outer step every 2 steps, and return the final weights.

    `replicas` lists the ranks whose batches each model replica trains on.
    """

    def take_step(model, optimizer, step, replica):
        losses = [compute_loss(model, make_batch(rank, step).double()) for rank in replicas[replica]]
        optimizer.zero_grad()
        (sum(losses) / len(losses)).backward()
        optimizer.step()

    reference = Reference(len(replicas), 2, OUTER_LR, model=build_model(), build_optimizer=build_sgd)
    return gather_weights(reference.train(range(steps), take_step).models[0])


def gather_weights(model):
    """Return all weights, unsharded, as one float64 vector on the CPU."""
    params = [param.detach() for param in model.parameters()]
    whole = [param.cuda().full_tensor() if isinstance(param, DTensor) else param for param in params]
    return torch.cat([param.cpu().double().flatten() for param in whole])


def measure_error(weights, expected):
    """Return the relative error ``norm(weights - expected) / norm(expected - initial_weights)``."""
    return float((weights - expected).norm() / (expected - gather_weights(build_model())).norm())


def assert_replicas_equal(weights):
    """Check that all ranks have bitwise the same finite `weights`."""
    assert weights.isfinite().all()
    replicas = [torch.empty_like(weights, device="cuda") for _ in range(dist.get_world_size())]
    dist.all_gather(replicas, weights.cuda())
    assert all(torch.equal(replica.cpu(), weights) for replica in replicas), "the replicas differ"


def attach_to_new_model(adapter, pipeline, **options):
    """Build a model that synchronizes with `pipeline`, and return ``(model, optimizer, handle)``.

    `adapter` is "plain", "ddp", "fsdp" or "hsdp" to use `attach`. With "hook", the pipeline is registered through
    `as_ddp_hook`, and the handle is None.
    """
    model = wrap_model("ddp" if adapter == "hook" else adapter, build_model())
    optimizer = build_sgd(model)
    if adapter == "hook":
        model.register_comm_hook(None, pc.as_ddp_hook(pipeline, model))
        return model, optimizer, None
    return model, optimizer, pc.attach(pipeline, model, optimizer, **options)


def train_new_model(adapter, pipeline, steps=STEPS, **options):
    model, optimizer, handle = attach_to_new_model(adapter, pipeline, **options)
    train(model, optimizer, range(steps))
    return finish_training(model, handle)


def finish_training(model, handle):
    """Finish and remove `handle`, if given, and return the weights after checking that all ranks agree on them."""
    if handle is not None:
        handle.finish()
        handle.remove()
    weights = gather_weights(model)
    assert_replicas_equal(weights)
    return weights


def train_over_gloo(pipeline, steps):
    """Train with `pipeline` on the CPU over gloo, and return the weights as a reference for GPU runs.

    Other tests check CPU training against float64 results.
    """
    model = build_model()
    optimizer = build_sgd(model)
    handle = pc.attach(pipeline, model, optimizer, group=build_gloo_group())
    train(model, optimizer, range(steps), "cpu")
    return finish_training(model, handle)


def build_gloo_group():
    return _build_gloo_group_once(dist.group.WORLD)


@functools.cache
def _build_gloo_group_once(world):
    return dist.new_group(backend="gloo")
