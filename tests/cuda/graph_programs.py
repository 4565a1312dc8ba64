"""Draws training programs that use CUDA graphs, and runs each with replays or eagerly."""

import random
import warnings
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial

import torch
import torch.distributed as dist

import ptcollect as pc
from tests.cuda.graphs import WARMUP_STEPS
from tests.cuda.training import build_model, compute_loss, gather_weights, make_batch, wrap_model

REPLAYS = 20
WAYS = ("call", "sync_grads", "hook", "plain", "ddp", "hsdp", "fsdp")
CHAIN = 'chain(bucketize(), shard(), compress("sqrt8"), all_to_all_avg())'
DILOCO = "recipes.diloco(2)"


@dataclass(frozen=True)
class Program:
    way: str
    """The last four of `WAYS` use `attach`."""
    captured: str
    """The whole "step"; "backward" without the optimizer; each "micro-batch"; the "model" without the pipeline
    either; or the "optimizer" alone."""
    pipeline: str = "sqrt8"
    micro_batches: int = 1
    shapes: int = 1
    warmup_steps: int = 3
    eager_every: int = 0
    """The replays after which an eager step follows; 0 for never."""
    has_scaler: bool = False
    clips: bool = False
    has_frozen_layer: bool = False
    dtype: torch.dtype = torch.float32
    mode: str = "global"
    captures_in_new_stream: bool = False
    nodes: int = 1
    drops_batches: bool = False
    """Whether rank 1 sometimes clears its gradients before a local step."""
    evaluates: bool = False
    has_bucket_views: bool = False

    @property
    def keeps_gradients(self):
        """Whether several graphs, or graphs and eager code, must share the tensors in ``.grad``."""
        has_one_writer = self.shapes == 1 and not self.eager_every and self.captured in ("backward", "model")
        return self.captured != "step" and not has_one_writer

    @property
    def is_refused(self):
        """Whether the guide says that the capture raises."""
        if self.pipeline == DILOCO:
            return self.captured in ("step", "optimizer")
        return self.pipeline == "int8" and self.captured not in ("model", "optimizer")


def draw_program(seed):
    rng, way = random.Random(seed), WAYS[seed % len(WAYS)]
    is_sharded = way in ("hsdp", "fsdp")
    forms, pipelines = ["step", "backward"] * 2, ["dense", "sqrt8", "sqrt8", "sqrt4", "int8"]
    if not is_sharded:
        forms += ["micro-batch", "micro-batch", "optimizer"]
        pipelines += [CHAIN, "bf16"]
    if way in ("call", "sync_grads"):
        forms += ["model"]
    if way in ("plain", "ddp", "hsdp"):
        pipelines += [DILOCO]
    captured = rng.choice(forms)
    has_scaler = captured not in ("step", "optimizer") and rng.random() < 0.5
    return Program(
        way,
        captured,
        rng.choice(pipelines),
        micro_batches=rng.randint(1, 4),
        shapes=rng.randint(1, 3),
        warmup_steps=rng.randint(WARMUP_STEPS if way in ("hook", "ddp") else 3, 20),
        eager_every=rng.choice([0, 0, 2, 7]),
        has_scaler=has_scaler,
        clips=not is_sharded and rng.random() < 0.3,
        has_frozen_layer=rng.random() < 0.3,
        dtype=torch.float32 if has_scaler else rng.choice([torch.float32, torch.bfloat16]),
        mode=rng.choice(["global", "global", "thread_local", "relaxed"]),
        captures_in_new_stream=way in ("call", "sync_grads", "plain") and rng.random() < 0.5,
        nodes=2 if way == "hsdp" else rng.choice([1, 1, 2]),
        drops_batches=rng.random() < 0.5,
        evaluates=not is_sharded and rng.random() < 0.3,
        has_bucket_views=way in ("hook", "ddp") and rng.random() < 0.5,
    )


class Training:
    """A new model that trains as `program` says."""

    def __init__(self, program):
        self.program, self.pipeline = program, pc.parse(program.pipeline)
        model = build_model()[:2].to(program.dtype)
        model[0].requires_grad_(not program.has_frozen_layer)
        wrapper = {"call": "plain", "sync_grads": "plain", "hook": "ddp"}.get(program.way, program.way)
        options = {"gradient_as_bucket_view": True} if program.has_bucket_views else {}
        self.model = wrap_model(wrapper, model, **options)
        self.params = {name: param for name, param in self.model.named_parameters() if param.requires_grad}
        self.optimizer = torch.optim.SGD(self.params.values(), lr=0.1, momentum=0.5)
        self.scaler = torch.amp.GradScaler(enabled=program.has_scaler, growth_interval=9)
        self.options = {"loss_scale": self.scaler} if program.has_scaler and program.pipeline != DILOCO else {}
        self.handle, self.no_sync = None, nullcontext
        if program.way in ("call", "sync_grads"):
            self.state = self.pipeline.init(self.params)
        elif program.way == "hook":
            self.model.register_comm_hook(None, pc.as_ddp_hook(self.pipeline, self.model, **self.options))
            self.no_sync = self.model.no_sync
        else:
            self.handle = pc.attach(self.pipeline, self.model, self.optimizer, **self.options)
            self.no_sync = self.handle.no_sync
        self.inputs = self.draw_inputs(0).to("cuda", program.dtype)
        self.graphs, self.drops_batch = {}, False

    def draw_inputs(self, step):
        return torch.stack([make_batch(dist.get_rank(), 4 * step + i) for i in range(self.program.micro_batches)])

    def list_parts(self, shape):
        """Return the parts of a step, as lists of functions. The names of captured parts are not None."""
        clear = partial(self.optimizer.zero_grad, set_to_none=not self.program.keeps_gradients)
        *earlier, last = (partial(self.run_backward, shape, index) for index in range(self.program.micro_batches))
        synchronize, update = self.synchronize, self.update
        each_earlier = [((shape, index), [function]) for index, function in enumerate(earlier)]
        return {
            "step": [(shape, [clear, *earlier, last, synchronize, update])],
            "backward": [(shape, [clear, *earlier, last, synchronize]), (None, [update])],
            "micro-batch": [(None, [clear]), *each_earlier, (shape, [last, synchronize]), (None, [update])],
            "model": [(shape, [clear, *earlier, last]), (None, [synchronize, update])],
            "optimizer": [(None, [clear, *earlier, last, synchronize]), (shape, [update])],
        }[self.program.captured]

    def run_backward(self, shape, index):
        with self.no_sync() if index < self.program.micro_batches - 1 else nullcontext():
            self.scaler.scale(compute_loss(self.model, self.inputs[index, shape:])).backward()

    def synchronize(self):
        if self.program.way == "sync_grads":
            self.state = pc.sync_grads(self.pipeline, self.model, self.state, **self.options)
        if self.program.way != "call":
            return
        grads = {name: param.grad for name, param in self.params.items()}
        grads, self.state = self.pipeline.update(grads, self.state, **self.options)
        for name, param in self.params.items():
            if self.program.captured == "step":
                param.grad = grads[name]
            else:
                param.grad.copy_(grads[name])

    def update(self):
        if self.drops_batch:
            self.optimizer.zero_grad(set_to_none=False)
        if self.program.clips:
            self.scaler.unscale_(self.optimizer)
            torch.nn.utils.clip_grad_norm_(self.params.values(), 0.1)
        self.scaler.step(self.optimizer)
        self.scaler.update()

    def capture_graphs(self):
        stream = None if self.program.captures_in_new_stream else torch.cuda.current_stream()
        parts = [part for shape in range(self.program.shapes) for part in self.list_parts(shape)]
        for name, functions in parts:
            if name is not None:
                self.graphs[name] = torch.cuda.CUDAGraph()
                with torch.cuda.graph(self.graphs[name], stream=stream, capture_error_mode=self.program.mode):
                    run_all(functions)

    def take_step(self, step, *, replays):
        if self.program.drops_batches and self.program.pipeline == DILOCO:
            self.drops_batch = (step % 5, dist.get_rank()) == (0, 1)
        if self.program.evaluates and step % 6 == 0:
            with torch.no_grad():
                compute_loss(self.model, self.inputs[0]).item()
        self.inputs.copy_(self.draw_inputs(step).pin_memory(), non_blocking=True)  # as with a data loader
        for name, functions in self.list_parts(step % self.program.shapes):
            run_all([self.graphs[name].replay] if replays and name is not None else functions)


def run_all(functions):
    for function in functions:
        function()


def train(program, *, uses_graphs):
    """Return the final weights."""
    warnings.filterwarnings("ignore", "The CUDA Graph is empty")  # after a refused capture
    training = Training(program)
    schedule = []
    for replay in range(1, REPLAYS + 1):
        schedule.append(uses_graphs)
        if program.eager_every and replay % program.eager_every == 0:
            schedule.append(False)
    try:
        for step in range(program.warmup_steps):
            training.take_step(step, replays=False)
        if uses_graphs:
            training.capture_graphs()
        for step, replays in enumerate(schedule, program.warmup_steps):
            training.take_step(step, replays=replays)
    finally:
        training.graphs.clear()  # torch cannot close FSDP2's communicators while they exist
    if training.handle is not None:
        training.handle.finish()
        training.handle.remove()
    return gather_weights(training.model)
