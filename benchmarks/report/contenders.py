"""The ways to synchronize gradients that the report can compare."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import ptcollect as pc
from benchmarks.harness.hooks import PIPELINES, RIVALS
from ptcollect.commands.arguments import read_pipeline

CODECS = ("sqrt8", "sqrt5", "sqrt4", "int8", "int4", "bf16", "fp16")
"""The codecs that have Triton kernels. The report checks the bytes of each, and times those that are named sqrt."""
SQRT_CODECS = tuple(name for name in CODECS if name.startswith("sqrt"))
README_CHAIN = pc.chain(pc.bucketize(), pc.shard(), pc.compress("sqrt8"), pc.all_to_all_avg())

# The largest relative error that passes. It leaves room, because the error of a ring grows with its size.
_BOUNDS = {
    "dense": 1e-5,
    "fp16": 0.01,
    "bf16": 0.02,
    "sqrt8": 0.03,
    "int8": 0.08,
    "sqrt5": 0.2,
    "sqrt4": 0.4,
    "int4": 0.8,
}
_NO_BOUND = math.inf  # one step of a low-rank method is not close to the mean


@dataclass(frozen=True)
class Contender:
    title: str
    max_error: float
    torch_hook: str = "ddp"
    """A key of `RIVALS`."""
    pipeline: pc.Pipeline | str | None = None
    """A pipeline runs as a DDP hook, and a short name under `attach`."""
    collectives: tuple[str, ...] = ("all_reduce",)
    """The collectives whose measured rates predict its transfers."""


def _describe_short_name(name: str) -> Contender:
    collectives = ("all_reduce",) if name in ("dense", "bf16") else ("all_to_all", "all_gather")
    return Contender(f'"{name}"', _BOUNDS[name], pipeline=name, collectives=collectives)


def _describe_hook(title: str, max_error: float, pipeline: pc.Pipeline) -> Contender:
    # NCCL's all-to-all is a batch of sends and receives, as in the named reducers.
    return Contender(title, max_error, pipeline=pipeline, collectives=("all_to_all",))


CONTENDERS = {
    "ddp": Contender(RIVALS["ddp"], _BOUNDS["dense"]),
    "stock_bf16": Contender(RIVALS["stock_bf16"], _BOUNDS["bf16"], "stock_bf16"),
    "fp16": Contender(RIVALS["fp16"], _BOUNDS["fp16"], "fp16"),
    "powersgd": Contender(RIVALS["powersgd"], _NO_BOUND, "powersgd"),
    "readme": _describe_hook("sqrt8, shard, all-to-all", _BOUNDS["sqrt8"], README_CHAIN),
    **{name: _describe_short_name(name) for name in ("dense", "bf16", *SQRT_CODECS, "int8")},
    "hook_sqrt8": replace(_describe_short_name("sqrt8"), title='"sqrt8" as a hook', pipeline=read_pipeline("sqrt8")),
    "ring": _describe_hook("ring", _BOUNDS["dense"], PIPELINES["ring"]),
    **{
        f"ring_{name}": _describe_hook(f"ring with {name}", _BOUNDS.get(name, _NO_BOUND), pipeline)
        for name, pipeline in PIPELINES.items()
        if name != "ring"
    },
}
HOOKS_BY_PRECISION = {"bf16": "stock_bf16", "fp16": "fp16", "fp32": "stock_bf16"}
"""The name of torch's 16-bit hook for each precision of the computation."""
