"""Runs `attach` under HSDP on a 2 x 2 mesh, and compares the gradients with the float64 mean over all four ranks."""

import math
import random
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import ptcollect as pc
from tests.random_programs.laws import check_agreement
from tests.random_programs.options import BF16, CODEC_ERRORS, F32, draw_weights, set_up
from tests.random_programs.oracle import find_peak
from tests.support import ranks
from tests.support.nodes import launch_as

WORLD_SIZE = 4
STEP_COUNT = 3
SHAPES = ((1, 40), (7, 5), (24, 16), (16, 24), (33, 8))  # some leave a shard padded or empty

# Each pipeline's codec.
PIPELINES = {
    "dense": None,
    "chain(bucketize(1024), ring_reduce())": None,
    "chain(bucketize(1024), clip_by_value(100.0), average())": None,  # it widens bfloat16, and clips no value
    "bf16": "bf16",
    "sqrt8": "sqrt8",
    "int8": "int8",
    "chain(error_feedback(), bucketize(1024), compress('int8'), all_to_all_avg())": "int8",
}
# The dtypes of the stored parameters, of the gathered ones, and of FSDP's reduction.
PRECISIONS = {
    "float32": (F32, F32, F32),
    "mixed": (F32, BF16, F32),
    "mixed, reduced in bfloat16": (F32, BF16, BF16),
    "bfloat16": (BF16, BF16, BF16),
}
OPTIONS = {
    "pipeline": tuple(PIPELINES),
    "group": (None, None, "shards"),
    "world": ("aaaa", "aabb"),
    "precision": ("float32", *PRECISIONS),
    "accumulation": (None, "no_sync", "no gradient sync", "no all-reduce", "every pass"),
    "frozen": (None, "first layer", "middle layer", "biases"),
    "weights": (None, None, "unequal", "one rank idle", "one rank has all", "all idle once"),
    "unused": (False, True),  # whether the second replica skips the middle layer
    "weight_codec": (None, None, None, "sqrt8"),
    "reshard_after_forward": (False, True),
    "shared_memory": (False, True),
    "thresholds": ("real", "tiny"),
}


@dataclass
class Program:
    name: str
    pipeline: str
    group: str | None
    world: str
    precision: str
    accumulation: str | None
    frozen: str | None
    weights: str | None
    unused: bool
    weight_codec: str | None
    reshard_after_forward: bool
    shared_memory: bool
    thresholds: str
    shapes: list
    """The shape of each layer's matrix."""
    step_weights: list
    """For each step, the weight of each rank, or None."""

    @property
    def has_feedback(self):
        return PIPELINES[self.pipeline] == "int8"

    @property
    def pass_count(self):
        return 1 if self.accumulation is None else 2

    @property
    def step_count(self):
        """The steps with random gradients, and under error feedback one with tiny ones, which sends the residuals."""
        return STEP_COUNT + self.has_feedback

    def is_frozen(self, path):
        prefixes = {"first layer": "0.", "middle layer": "1."}
        if self.frozen in prefixes:
            return path.startswith(prefixes[self.frozen])
        return self.frozen == "biases" and path.endswith("bias")


def draw(name):
    rng = random.Random(name)
    choices = {key: rng.choice(values) for key, values in OPTIONS.items()}
    shapes = rng.choices(SHAPES, k=3)
    step_weights = [draw_weights(rng, choices["weights"], WORLD_SIZE) for _ in range(STEP_COUNT + 1)]
    if choices["weights"]:  # a residual waits while its gradient is zero, so all ranks take part in the last step
        step_weights[-1] = [1.0] * WORLD_SIZE
    if choices["weights"] == "all idle once":
        step_weights[1] = [0.0] * WORLD_SIZE
    if choices["group"] or PIPELINES[choices["pipeline"]] is None:  # FSDP's own all-reduce needs the same layers
        choices["unused"] = False
    accumulates_in_float32 = choices["precision"] == "mixed" and choices["accumulation"] == "no gradient sync"
    if accumulates_in_float32 and torch.__version__ < "2.16":  # torch's own FSDP2 then raises for an unused layer
        choices["unused"] = False
    return Program(name, **choices, shapes=shapes, step_weights=step_weights)


def check(program):
    histories = ranks.run(WORLD_SIZE, run_rank, {"program": program})
    errors = []
    for index, results in enumerate(zip(*histories, strict=True)):
        check_agreement(results)
        expected = compute_mean(program, index)
        assert list(results[0]) == list(expected), f"step {index} has gradients for {list(results[0])}"
        errors.append({path: results[0][path].double() - mean for path, mean in expected.items()})
        check_errors(errors[-1], bound_error(program, CODEC_ERRORS[PIPELINES[program.pipeline]]), f"step {index}")
    if program.has_feedback:  # law 6: all that is missing is the error of sending the residuals
        lost = {path: sum(step_errors[path] for step_errors in errors) for path in errors[0]}
        check_errors(lost, bound_error(program, 4 * CODEC_ERRORS["int8"] ** 2), "the sum of all steps")


def check_errors(errors, bound, subject):
    for path, difference in errors.items():
        error = find_peak(difference)
        assert error <= bound, f"{path}: {subject} is off by {error:.3g}, where {bound:.3g} is allowed"


def bound_error(program, codec_error):
    """Return the largest error of a mean. No gradient exceeds 1 before it is weighted."""
    _, gathered_dtype, reduced_dtype = PRECISIONS[program.precision]
    eps = torch.finfo(gathered_dtype if program.weights else reduced_dtype).eps  # weights scale the local gradients
    peak = program.pass_count * (WORLD_SIZE if program.weights else 1)
    return 4 * (eps + codec_error) * peak


def compute_mean(program, index):
    """Return the weighted mean of the gradients of step `index`, each summed over its backward passes."""
    weights = program.step_weights[index] or [1] * WORLD_SIZE
    gradients = make_batches(program, index, 0)[0].items()
    means = {path: torch.zeros(gradient.shape, dtype=torch.float64) for path, gradient in gradients}
    for rank in filter(weights.__getitem__, range(WORLD_SIZE)):
        for batch in make_batches(program, index, rank):
            for path, gradient in batch.items():
                means[path] = means[path] + gradient.double() * weights[rank] / sum(weights)
    return {path: mean for path, mean in means.items() if not program.is_frozen(path)}


def make_batches(program, index, rank):
    """Return the gradients of each backward pass of a rank's step."""
    generator = torch.Generator().manual_seed(random.Random(f"{program.name} {index} {rank}").getrandbits(31))
    weights = program.step_weights[index]
    magnitude = 1.0 if index < STEP_COUNT else 1e-20
    if weights is not None and weights[rank] == 0:
        magnitude = math.nan  # the mean over no samples
    shapes = {}
    for layer, shape in enumerate(program.shapes):
        if not (program.unused and layer == 1 and rank >= 2 and index < STEP_COUNT):
            shapes |= {f"{layer}.weight": shape, f"{layer}.bias": shape[:1]}
    dtype = PRECISIONS[program.precision][1]

    def draw_gradient(shape):
        return ((2 * torch.rand(shape, generator=generator) - 1) * magnitude).to(dtype)

    return [{path: draw_gradient(shape) for path, shape in shapes.items()} for _ in range(program.pass_count)]


class Layer(nn.Module):
    """A layer whose gradients are exactly those that `forward` gets."""

    def __init__(self, shape, dtype):
        super().__init__()
        self.weight = nn.Parameter(torch.rand(shape, dtype=dtype))
        self.bias = nn.Parameter(torch.rand(shape[0], dtype=dtype))
        self.gathered_weight = None

    def forward(self, loss, weight_gradient, bias_gradient):
        self.gathered_weight = self.weight.detach().clone()
        return loss + (self.weight * weight_gradient).sum() + (self.bias * bias_gradient).sum()


class Model(nn.Sequential):
    def forward(self, batch):
        loss = torch.zeros(())
        for index, layer in enumerate(self):
            layer.gathered_weight = None
            if f"{index}.weight" in batch:
                loss = layer(loss, batch[f"{index}.weight"], batch[f"{index}.bias"])
        return loss


def build_model(program):
    stored_dtype, gathered_dtype, reduced_dtype = PRECISIONS[program.precision]
    torch.manual_seed(0)
    model = Model(*[Layer(shape, stored_dtype) for shape in program.shapes])
    for path, parameter in model.named_parameters():
        parameter.requires_grad_(not program.is_frozen(path))
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    policy = MixedPrecisionPolicy(param_dtype=gathered_dtype, reduce_dtype=reduced_dtype)
    for module in (model[0], model[1], model):  # the root owns the last layer
        fully_shard(module, mesh=mesh, mp_policy=policy, reshard_after_forward=program.reshard_after_forward)
    return model


def run_rank(rank, n, program):
    """Return the whole gradients of each step, as this rank's replica has them."""
    variables = {"GROUP_RANK": str(ord(program.world[rank])), ranks.SHARED_MEMORY: str(int(program.shared_memory))}
    history = []
    with launch_as(variables), set_up(program):
        model = build_model(program)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.25)
        weight = (lambda: program.step_weights[len(history)][rank]) if program.weights else None
        options = {"group": program.group, "weight": weight, "weights": program.weight_codec}
        handle = pc.attach(program.pipeline, model, optimizer, **options)
        for index in range(program.step_count):
            optimizer.zero_grad()
            *early_batches, last_batch = make_batches(program, index, rank)
            for batch in early_batches:
                with accumulate(program.accumulation, model, handle):
                    model(batch).backward()
            model(last_batch).backward()
            check_gathered_weights(program, model)
            trained = [(path, parameter) for path, parameter in model.named_parameters() if parameter.grad is not None]
            history.append({path: parameter.grad.full_tensor() for path, parameter in trained})
            optimizer.step()
        handle.remove()
    return history


@contextmanager
def accumulate(kind, model, handle):
    """Run a backward pass that is not the last of its step."""
    if kind == "no_sync":
        with handle.no_sync():
            yield
    elif kind == "every pass":
        yield
    else:
        switch = model.set_requires_all_reduce if kind == "no all-reduce" else model.set_requires_gradient_sync
        switch(False)
        yield
        switch(True)


def check_gathered_weights(program, model):
    """Assert that forward has used the current weights, within the error of `weights=` and of the gathered dtype."""
    relative_error = CODEC_ERRORS[program.weight_codec] + torch.finfo(PRECISIONS[program.precision][1]).eps
    for index, layer in enumerate(model):
        stored = layer.weight.detach().full_tensor().double()
        if layer.gathered_weight is None:
            continue
        errors = {f"{index}.weight": layer.gathered_weight.double() - stored}
        check_errors(errors, 2 * relative_error * find_peak(stored), "the gathered weight")
