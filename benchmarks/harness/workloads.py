"""Benchmark models of several shapes, and the synchronization methods to time on them, all with default settings.

A method's name is an entry point followed by an optional pipeline, such as ``"ddp int8"``. `build_contender` lists the
entry points.
"""

from __future__ import annotations

import copy
from collections import OrderedDict
from collections.abc import Callable
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

import ptcollect as pc

_WITH_FEEDBACK = "chain(error_feedback(), bucketize({}), compress({}), ring_reduce())".format
CAPS = (4, 8, 16, 24, 32)  # MiB
PIPELINES = {
    "unbucketed": "ring_reduce()",
    **{codec: _WITH_FEEDBACK("", f"{codec}()") for codec in ("int2", "fp4", "fp8")},
    "stochastic": _WITH_FEEDBACK("", "int8(stochastic=True)"),
    **{recipe: f"recipes.{recipe}(1)" for recipe in ("diloco", "sparse_loco")},
    **{recipe: f"recipes.{recipe}()" for recipe in ("demo", "choco")},
    **{f"dense {cap}MiB": f'chain(bucketize("{cap}MiB"), ring_reduce())' for cap in CAPS},
    **{f"int8 {cap}MiB": _WITH_FEEDBACK(f'"{cap}MiB"', "int8()") for cap in CAPS},
}
"""Pipeline expressions by benchmark name. Any other name is passed directly to `pc.parse`."""


class _Adapter(nn.Sequential):
    def forward(self, x: Tensor) -> Tensor:
        return x + 0.1 * super().forward(x)


def build_workload(name: str) -> tuple[nn.Module, tuple[int, ...]]:
    """Return a model and the shape of its input."""
    torch.manual_seed(0)
    if numel := {"small": 1 << 10, "medium": 1 << 18, "large": 25_000_000}.get(name):
        return nn.ParameterList([torch.zeros(numel)]), ()
    if name == "tiny":
        return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)), (32, 64)
    if name == "adapters":  # 400 leaves of 24 KiB
        pairs = [_Adapter(nn.Linear(768, 8, bias=False), nn.Linear(8, 768, bias=False)) for _ in range(200)]
        return nn.Sequential(*pairs), (16, 768)
    if name == "channels_last":  # the filters of ResNet-18
        layers, before = [nn.Conv2d(3, 64, 7, 2, 3, bias=False)], 64
        for width in sorted(4 * [64, 128, 256, 512]):
            layers += [nn.Conv2d(before, width, 3, width // before, 1, bias=False), nn.GroupNorm(1, width), nn.ReLU()]
            before = width
        return nn.Sequential(*layers).to(memory_format=torch.channels_last), (1, 3, 32, 32)
    depth = {"deep": 24, "model": 8, "named": 6, "bfloat16": 5, "few_layers": 3}[name]  # 12.6 MB each in float32
    model = nn.Sequential(*[nn.TransformerEncoderLayer(512, 8, 2048, 0.0, norm_first=True) for _ in range(depth)])
    if name == "named":  # as in GPT-2, and with a backward pass long enough to hide transfers
        return nn.Sequential(OrderedDict(wte=nn.Linear(2048, 512), h=model)), (256, 1, 2048)
    return (model.bfloat16(), (1, 1, 512)) if name == "bfloat16" else (model, (16, 1, 512))


def build_contender(
    name: str, model: nn.Module, shape: tuple[int, ...], get_grads: Callable[[], dict[str, Tensor]]
) -> Callable[[], object]:
    """Return a function that runs one training step or one synchronization call, as selected by `name`.

    `name` is one of the following words, optionally followed by a pipeline.

    ``ddp``, ``unused`` (DDP with ``find_unused_parameters``) and ``bare`` (a plain module) run a training step, under
    `pc.attach` if a pipeline is named. ``fp16_hook`` runs a step with torch's fp16 hook.

    ``call``, ``donate`` and ``sync_grads`` only synchronize gradients. Their baselines are ``all_reduce`` (of one flat
    buffer), ``by_hand`` (flatten, all-reduce, copy back) and ``copy`` (a local copy of the gradients).
    """
    entry, _, text = name.partition(" ")
    pipeline = pc.parse(PIPELINES.get(text, text)) if text else None
    if entry in ("ddp", "bare", "unused", "fp16_hook"):
        return _build_step(entry, pipeline, copy.deepcopy(model), shape)
    if entry == "all_reduce":
        return partial(dist.all_reduce, torch.zeros(sum(param.numel() for param in model.parameters())))
    grads = get_grads() if entry == "call" else copy.deepcopy(get_grads())
    if entry == "copy":
        return lambda: [grads[path].copy_(grad) for path, grad in get_grads().items()]
    if entry == "by_hand":
        return partial(average_by_hand, list(grads.values()))
    return _build_call(entry, pipeline, model, grads)


def _build_step(
    entry: str, pipeline: pc.Pipeline | None, model: nn.Module, shape: tuple[int, ...]
) -> Callable[[], None]:
    batch = torch.randn(shape).to(next(model.parameters()).dtype)
    if entry != "bare":
        model = nn.parallel.DistributedDataParallel(model, init_sync=False, find_unused_parameters=entry == "unused")
    optimizer = torch.optim.SGD(model.parameters(), 1e-5)
    if entry == "fp16_hook":
        model.register_comm_hook(None, fp16_compress_hook)
    elif pipeline is not None:
        pc.attach(pipeline, model, optimizer)

    def take_step() -> None:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()

    return take_step


def _build_call(entry: str, pipeline: pc.Pipeline, model: nn.Module, grads: dict[str, Tensor]) -> Callable[[], None]:
    state = pipeline.init(model)
    if entry == "sync_grads":
        model = copy.deepcopy(model)
        for path, param in model.named_parameters():
            param.grad = grads[path]

    def call() -> None:
        nonlocal state
        if entry == "sync_grads":
            state = pc.sync_grads(pipeline, model, state)
        else:
            _, state = pipeline.update(grads, state, donate=entry == "donate")

    return call


def average_by_hand(grads: list[Tensor]) -> None:
    flat = torch.cat([grad.reshape(-1) for grad in grads])
    dist.all_reduce(flat)
    flat /= dist.get_world_size()
    for grad, mean in zip(grads, flat.split([grad.numel() for grad in grads]), strict=True):
        grad.copy_(mean.view(grad.shape))
