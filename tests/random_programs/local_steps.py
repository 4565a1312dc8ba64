"""Runs local SGD and DiLoCo on gloo ranks, with buffers, weights and a resume from a checkpoint.

The oracle trains all replicas in one process with torch alone, and computes their rounds in float64. A second run that
resumes from a checkpoint of the first must be bitwise identical to it.
"""

import copy
import io
import random
from dataclasses import dataclass
from fnmatch import fnmatch

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.random_programs.laws import check_agreement
from tests.random_programs.options import BF16, CODEC_ERRORS, F32, draw_weights, set_up
from tests.random_programs.oracle import find_peak
from tests.support import ranks
from tests.support.oracle import same_state

SHAPES = {"matrix": (24, 16), "vector": (7,), "scalar": ()}
STATISTICS = ("norm.running_mean", "norm.running_var")
FEATURES = 5

# The learning rate and the momentum of each method's outer optimizer. Local SGD is the plain step to the mean.
METHODS = {
    "local_sgd({every})": (1.0, 0.0),
    "diloco({every}, outer=sgd(1.0))": (1.0, 0.0),
    "diloco({every})": (0.7, 0.9),
    "diloco({every}, outer=nesterov(0.5, momentum=0.5))": (0.5, 0.5),
}
# The stages that follow the method, and their codec.
SENDERS = {
    "average()": None,
    "bucketize(1024), ring_reduce()": None,
    "bucketize(), all_gather_avg()": None,
    "error_feedback(), bucketize(), compress('int8'), average()": "int8",
}
OPTIONS = {
    "world_size": (2, 2, 3, 3, 4),
    "method": ("local_sgd({every})", *METHODS),
    "every": (1, 2, 3),
    "sender": tuple(SENDERS),
    "adapter": ("attach", "attach", "attach to DDP", "sync_params"),
    "dtype": (F32, F32, F32, BF16),
    "weights": (None, "unequal", "one rank idle", "one rank has all", "one rank has the mean"),
    "buffers": (None, None, None, False, ("*mean",)),
    "offload": (False, False, True),
    "rolls_back": (False, True),  # whether the resumed run returns to the same checkpoint once more
    "thresholds": ("real", "tiny"),
}


@dataclass
class Program:
    name: str
    world_size: int
    method: str
    every: int
    sender: str
    adapter: str
    dtype: torch.dtype
    weights: str | None
    buffers: bool | tuple | None
    offload: bool
    rolls_back: bool
    thresholds: str
    step_weights: list
    """For each step, the weight of each rank."""
    saved_steps: int
    """The number of steps before the checkpoint."""

    @property
    def averaged_buffers(self):
        if self.buffers is None:
            return list(STATISTICS)
        return [path for path in STATISTICS if any(fnmatch(path, pattern) for pattern in self.buffers or ())]

    def sum_weights(self, index):
        """Return each rank's weight from the start of the round up to step `index`."""
        start = index - index % self.every
        return [sum(weights) for weights in zip(*self.step_weights[start : index + 1], strict=True)]


def draw(name):
    rng = random.Random(name)
    choices = {key: rng.choice(values) for key, values in OPTIONS.items()}
    if choices["method"].startswith("local_sgd") and SENDERS[choices["sender"]]:  # it would round the parameters
        choices["method"] = "diloco({every}, outer=sgd(1.0))"
    step_weights = []
    for _ in range(3):  # an idle rank stays idle for a whole round
        round_weights = draw_weights(rng, choices["weights"], choices["world_size"]) or [1.0] * choices["world_size"]
        factors = (1,) if choices["weights"] in (None, "one rank has the mean") else (1, 2, 5)
        step_weights += [[weight * rng.choice(factors) for weight in round_weights] for _ in range(choices["every"])]
    return Program(name, **choices, step_weights=step_weights, saved_steps=rng.randrange(len(step_weights)))


def check(program):
    histories = ranks.run(program.world_size, run_rank, {"program": program})
    oracle = Oracle(program)
    for index, results in enumerate(zip(*histories, strict=True)):
        oracle.take_step(index)
        if (index + 1) % program.every == 0:
            oracle.run_round(program.sum_weights(index))
            check_agreement([{path: tree[path] for path in oracle.bounds} for tree in results])
        oracle.check_values(index, results)


class Model(nn.Module):
    """A module whose gradients are those that `forward` gets, and whose statistics depend on no parameter."""

    def __init__(self, dtype):
        super().__init__()
        for path, shape in SHAPES.items():
            self.register_parameter(path, nn.Parameter(torch.full(shape, 0.5, dtype=dtype)))
        self.norm = nn.BatchNorm1d(FEATURES, affine=False, momentum=0.5, dtype=dtype)

    def forward(self, samples, gradients):
        self.norm(samples)
        return sum((getattr(self, path) * gradient).sum() for path, gradient in gradients.items())


class Replica:
    """One rank's model and inner optimizer, without any synchronization."""

    def __init__(self, program, rank):
        self.program, self.rank = program, rank
        self.model = self.wrapper = Model(program.dtype)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.25, momentum=0.5)

    def run_backward(self, index):
        seed = random.Random(f"{self.program.name} {index} {self.rank}").getrandbits(31)
        options = {"generator": torch.Generator().manual_seed(seed), "dtype": self.program.dtype}
        samples = torch.rand(4, FEATURES, **options) * (1 + self.rank)
        gradients = {path: 2 * torch.rand(shape, **options) - 1 for path, shape in SHAPES.items()}
        self.optimizer.zero_grad()
        self.wrapper(samples, gradients).backward()


class Oracle:
    def __init__(self, program):
        self.program = program
        self.replicas = [Replica(program, rank) for rank in range(program.world_size)]
        self.trees = [replica.model.state_dict() for replica in self.replicas]  # they share the models' memory
        self.anchors = {path: self.trees[0][path].double() for path in SHAPES}
        self.momenta = dict.fromkeys(SHAPES, 0.0)
        self.bounds = dict.fromkeys([*SHAPES, *program.averaged_buffers], 0.0)  # all other entries are exact

    def take_step(self, index):
        is_attached = self.program.adapter != "sync_params"
        for replica, weight in zip(self.replicas, self.program.step_weights[index], strict=True):
            replica.run_backward(index)
            if is_attached and weight == 0:  # `attach` ignores the gradients of a rank without samples
                replica.optimizer.zero_grad(set_to_none=False)
            replica.optimizer.step()

    def run_round(self, weights):
        rows = {path: torch.stack([tree[path].double() for tree in self.trees]) for path in self.bounds}
        self.widen_bounds(rows, weights)
        for path, values in rows.items():
            mean = sum(row * weight for row, weight in zip(values, weights, strict=True)) / sum(weights)
            result = self.take_outer_step(path, mean) if path in SHAPES else mean
            for tree in self.trees:
                tree[path].copy_(result)

    def widen_bounds(self, rows, weights):
        """Add the error of a round, and of the local steps after it, which round other values than the oracle's."""
        program = self.program
        sent_peak = max(find_peak(rows[path] - self.anchors[path]) for path in SHAPES)
        weighted_peak = sent_peak * program.world_size * max(weights) / sum(weights)
        for path, values in rows.items():
            self.bounds[path] += (3 + program.every) * torch.finfo(program.dtype).eps * max(find_peak(values), 1)
            if path in SHAPES:
                self.bounds[path] += 4 * CODEC_ERRORS[SENDERS[program.sender]] * weighted_peak

    def take_outer_step(self, path, mean):
        rate, momentum = METHODS[self.program.method]
        pseudo_gradient = self.anchors[path] - mean
        self.momenta[path] = momentum * self.momenta[path] + pseudo_gradient
        self.anchors[path] = self.anchors[path] - rate * (pseudo_gradient + momentum * self.momenta[path])
        return self.anchors[path]

    def check_values(self, index, results):
        for rank, tree in enumerate(results):
            for path, expected in self.trees[rank].items():
                error, bound = find_peak(tree[path].double() - expected.double()), self.bounds.get(path, 0)
                subject = f"{path}: rank {rank} after step {index}"
                assert error <= bound, f"{subject} is off by {error:.3g}, where {bound:.3g} is allowed"


class Job(Replica):
    """A replica that the program's adapter synchronizes."""

    def __init__(self, program, rank):
        super().__init__(program, rank)
        self.pipeline = pc.parse(f"chain({program.method.format(every=program.every)}, {program.sender})")
        self.options = {"buffers": program.buffers, "offload": program.offload}
        self.weight = self.state = self.handle = None
        if program.adapter == "attach to DDP":
            self.wrapper = DistributedDataParallel(self.model)
        if program.adapter == "sync_params":
            self.state = self.pipeline.init(self.model)
        else:
            weight = (lambda: self.weight) if program.weights else None
            self.handle = pc.attach(self.pipeline, self.wrapper, self.optimizer, weight=weight, **self.options)

    def train(self, steps):
        """Take the steps with these indices, and return a copy of the model's state after each."""
        history = []
        for index in steps:
            self.weight = self.program.step_weights[index][self.rank]
            self.run_backward(index)
            self.optimizer.step()
            if self.handle is None:
                weight = self.program.sum_weights(index)[self.rank] if self.program.weights else None
                self.state = pc.sync_params(self.pipeline, self.model, self.state, weight=weight, **self.options)
            history.append({path: tensor.clone() for path, tensor in self.model.state_dict().items()})
        return history

    def save(self):
        """Return the bytes of a checkpoint: the first rank's under `attach`, and else this rank's."""
        sync = self.state if self.handle is None else self.handle.state_dict()
        file = io.BytesIO()
        torch.save({"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict(), "sync": sync}, file)
        files = [file.getvalue()]
        if self.handle is not None:
            dist.broadcast_object_list(files, src=0)
        return files[0]

    def load(self, checkpoint):
        self.model.load_state_dict(checkpoint["model"])
        self.optimizer.load_state_dict(copy.deepcopy(checkpoint["optimizer"]))  # torch would share its tensors
        if self.handle is None:
            self.state = checkpoint["sync"]
        else:
            self.handle.load_state_dict(checkpoint["sync"])

    def remove(self):
        if self.handle is not None:
            self.handle.remove()


def run_rank(rank, n, program):
    """Return the model's state after each step, and check that a resumed run repeats it (law 9)."""
    steps = range(len(program.step_weights))
    early_steps, late_steps = steps[: program.saved_steps], steps[program.saved_steps :]
    with set_up(program):
        uninterrupted = Job(program, rank)
        history = uninterrupted.train(steps)
        uninterrupted.remove()

        interrupted = Job(program, rank)
        interrupted.train(early_steps)
        file = interrupted.save()
        continued_history = interrupted.train(late_steps)
        interrupted.remove()

        resumed = Job(program, rank)
        checkpoint = torch.load(io.BytesIO(file), weights_only=True)
        for _ in range(1 + program.rolls_back):
            resumed.load(checkpoint)
            resumed_history = resumed.train(late_steps)
        resumed.remove()
    for index, continued_tree, resumed_tree in zip(late_steps, continued_history, resumed_history, strict=True):
        same_state(continued_tree, history[index], f"step {index} after saving")
        same_state(resumed_tree, history[index], f"step {index} after resuming")
    return history
