"""Record the device operations of rank 0 training a shape-only model under the real `attach`, DDP and FSDP2."""

from __future__ import annotations

import contextlib
import gc
import importlib
import re
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import ptcollect as pc
from benchmarks.cluster import stand_ins
from benchmarks.cluster.forking import run_forked
from benchmarks.cluster.journal import Entry, add_entry, count_calls, open_journal, read_journal
from benchmarks.cluster.null_device import DEVICE
from benchmarks.cluster.recorders import add_callback_stream, install_recorders
from benchmarks.harness.hooks import average_gradients, wrap_in_ddp
from benchmarks.harness.model_shapes import MODELS, Shapes, build_skeleton
from benchmarks.harness.torch_pair import ShardedOptimizer, TorchPair

ALONE, STOCK, STOCK_BF16 = "alone", "stock", "stock bf16"
WRAPPERS = ("ddp", "hook", "readme", "attach", "loop", "plain", "optimizer", "hsdp", "fsdp")
STEPS = 3  # the last is warm, and in it the ranks compare neither the order of their buckets nor their replicas


class Case(NamedTuple):
    model: str
    """A key of `MODELS`."""
    wrapper: str
    """One of `WRAPPERS`. ``hook`` is DDP with `as_ddp_hook`; ``readme`` also has DDP's default options, and always
    passes the model to the hook. ``attach`` is ``ddp`` with DDP's default options. ``loop`` calls the pipeline on the
    gradients of a plain module, and ``plain`` attaches it to one. ``hsdp`` shards within a node, ``fsdp`` over all
    ranks. ``optimizer`` is the example's sharded AdamW with `line` as its codec; its stock line uses torch's pair."""
    line: str
    """`ALONE` (one GPU, or one node under FSDP2), `STOCK`, `STOCK_BF16`, or a text for `attach`. A text that ends in
    `` weighted`` also gets ``weight=``, and one that ends in `` clamped`` a custom stage after its reducer."""
    nodes: int = 8
    node_size: int = 8
    param_dtype: torch.dtype = torch.float32
    micro_batches: int = 1
    """Only the last is synchronized between replicas."""
    weights: str | None = None
    """The codec of FSDP2's all-gather."""

    def __str__(self) -> str:
        parts = [self.model, self.wrapper, f"{self.nodes} x {self.node_size}", self.line]
        for name in ("param_dtype", "micro_batches", "weights"):
            value = getattr(self, name)
            if value != self._field_defaults[name]:
                parts.append(f"{name}={value}")
        return ", ".join(parts)

    @property
    def is_sharded(self) -> bool:
        return self.wrapper in ("hsdp", "fsdp")

    @property
    def is_plain(self) -> bool:
        """Whether the model runs without DDP or HSDP, so that backward averages nothing between replicas."""
        if self.line == ALONE or self.wrapper == "optimizer":
            return True
        return self.wrapper in ("loop", "plain") and self.line not in (STOCK, STOCK_BF16)

    @property
    def shards(self) -> int:
        """The number of ranks that divide the model among themselves."""
        if self.wrapper == "fsdp" and self.line != ALONE:
            return self.nodes * self.node_size
        return self.node_size if self.is_sharded else 1


class Multiply(torch.autograd.Function):
    """A mock layer that logs its compute cost in the device trace, and computes nothing.

    Forward costs `cost` multiply-adds per token. Backward costs twice as many, unless the layer is frozen.
    """

    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor, cost: int) -> Tensor:
        context.shape, context.dtype, context.cost = weight.shape, weight.dtype, cost
        add_entry("compute", cost)
        return x.view_as(x)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor | None, None]:
        if not context.needs_input_grad[1]:  # a frozen layer
            add_entry("compute", context.cost)
            return gradient, None, None
        add_entry("compute", 2 * context.cost)
        return gradient, torch.empty(context.shape, dtype=context.dtype, device=DEVICE), None


class Layers(nn.Module):
    """A mock module whose forward pass uses its parameters, then its submodules, then any `tied` embeddings."""

    is_lookup, tied = False, ()

    def forward(self, x: Tensor) -> Tensor:
        for param in self._parameters.values():
            x = Multiply.apply(x, param, 0 if self.is_lookup else param.numel())
        for child in self._modules.values():
            x = child(x)
        for embedding in self.tied:
            x = Multiply.apply(x, embedding.weight, embedding.weight.numel())
        return x


def record_training(library: Path, case: Case, *, counts_calls: bool = False) -> list[Entry]:
    """Train `STEPS` steps in a forked process and return the device trace; `library` is the compiled mock device.

    With `counts_calls`, which is slower, the last step's entries have the host's time.
    """
    importlib.import_module("torch.testing._internal.distributed.fake_pg")  # once for all children
    return run_forked(str(case), partial(_record_here, library, case, counts_calls))


def _record_here(library: Path, case: Case, counts_calls: bool) -> list[Entry]:
    gc.freeze()  # a collection would copy the parent's pages
    open_journal(library)
    torch.autograd.set_multithreading_enabled(False)  # so that one thread makes all calls
    stand_ins.install_triton()
    install_recorders(case.node_size)
    stand_ins.join_job(case.nodes * case.node_size)
    sys.modules["torch.optim.sgd"].sgd = lambda *_, **__: None
    wrap = _wrap_in_fsdp if case.is_sharded else _wrap_in_ddp
    model = wrap(_build_model(MODELS[case.model]()).to(case.param_dtype), case)
    optimizer = _build_optimizer(model, case)
    params, loop_pipeline = {path: param for path, param in model.named_parameters() if param.requires_grad}, None
    if case.line not in (ALONE, STOCK, STOCK_BF16) and case.wrapper != "optimizer":
        if case.wrapper == "loop":
            loop_pipeline = _build_pipeline(case.line)
        else:
            _attach_line(model, optimizer, case)
    # FSDP2 reduces a unit when its input has a gradient. DDP's hook would take that for a sign of discarded passes.
    x = torch.zeros((), device=DEVICE, requires_grad=case.is_sharded)

    def take_step() -> None:
        optimizer.zero_grad()
        add_entry("step")
        for _ in range(case.micro_batches - 1):
            with _skip_all_reduce(model, case):
                model(x).backward()
        model(x).backward()
        if loop_pipeline is not None:
            average_gradients(loop_pipeline, params)
        add_entry("backward_returned")
        optimizer.step()
        add_entry("optimizer")

    gc.collect()
    gc.freeze()
    for _ in range(STEPS - 1):
        take_step()
    if counts_calls:
        gc.disable()  # a collection would add the calls of finalizers
        count_calls(take_step)
    else:
        take_step()
    return read_journal()


@contextlib.contextmanager
def _skip_all_reduce(model: nn.Module, case: Case) -> Iterator[None]:
    if case.is_plain or case.wrapper == "fsdp":
        yield
    elif case.wrapper == "hsdp":
        model.set_requires_all_reduce(False)
        yield
        model.set_requires_all_reduce(True)
    else:
        with model.no_sync():
            yield


def _build_model(shapes: Shapes) -> Layers:
    model = build_skeleton(shapes, DEVICE, Layers)
    for path, module in model.named_modules():
        module.is_lookup = bool(re.search("wte|wpe|embed", path))
    if any("lora" in path for path in shapes):
        for path, param in model.named_parameters():
            param.requires_grad_("lora" in path)
    first = model.get_submodule(next(iter(shapes)).rpartition(".")[0])
    if first.is_lookup and "lm_head.weight" not in shapes:
        model.tied = [first]
    return model


def _build_optimizer(model: nn.Module, case: Case) -> torch.optim.Optimizer:
    if case.wrapper != "optimizer":
        return torch.optim.SGD(model.parameters(), lr=0.1, foreach=True)
    read_flag = Tensor.__bool__
    Tensor.__bool__ = lambda flag: read_flag(flag) or not flag.is_cpu  # the device has no values, so no step overflows
    if case.line == STOCK_BF16:
        return TorchPair(model.parameters())
    return ShardedOptimizer(model.parameters(), codec=case.line)


def _build_mesh(case: Case) -> DeviceMesh:
    if case.wrapper == "fsdp" and case.line != ALONE:
        return init_device_mesh(DEVICE, (case.shards,), mesh_dim_names=("shard",))
    mesh = init_device_mesh(DEVICE, (case.nodes, case.node_size), mesh_dim_names=("replicate", "shard"))
    return mesh["shard"] if case.line == ALONE else mesh


def _wrap_in_fsdp(model: Layers, case: Case) -> nn.Module:
    mesh = _build_mesh(case)
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32 if case.line == STOCK else torch.bfloat16)
    units = [module for path, module in model.named_modules() if re.search(r"\b(h|layers)\.\d+$", path)]
    if hasattr(model, "lm_head"):  # as torchtitan does
        units += [model.model.embed_tokens, model.lm_head]
    for module in (*units, model):
        fully_shard(module, mesh=mesh, mp_policy=policy)
    return model


def _wrap_in_ddp(model: Layers, case: Case) -> nn.Module:
    if case.is_plain:
        return model
    ddp = wrap_in_ddp(model, "ddp", bucket_view=case.wrapper in ("ddp", "hook"))
    if case.line == STOCK_BF16 and case.param_dtype != torch.bfloat16:
        ddp._check_comm_hook = lambda hook: None  # it asks for CUDA
        ddp.register_comm_hook(None, add_callback_stream(default_hooks.bf16_compress_hook))
    return ddp


def _build_pipeline(line: str) -> pc.Pipeline:
    pipeline = pc.parse(line.removesuffix(" weighted").removesuffix(" clamped"))
    return pc.chain(pipeline, pc.stateless(_clamp_leaves)) if line.endswith(" clamped") else pipeline


def _attach_line(model: nn.Module, optimizer: torch.optim.Optimizer, case: Case) -> None:
    pipeline = _build_pipeline(case.line)
    if case.wrapper in ("hook", "readme"):
        module = model if pipeline.stateful or case.wrapper == "readme" else None
        model.register_comm_hook(None, pc.as_ddp_hook(pipeline, module))
        return
    options = {"weights": case.weights}
    if case.line.endswith(" weighted"):
        options["weight"] = lambda: 1000 + dist.get_rank()
    if "diloco" in case.line and case.wrapper in ("ddp", "attach") and case.nodes > 1:
        # The stand-ins' peers all answer as rank 0 does, so `attach` could not find the nodes.
        group = dist.new_group(list(range(0, dist.get_world_size(), case.node_size)))
        sys.modules["ptcollect.adapters.attach"].connect_nodes = lambda layout: group
        options["group"] = "nodes"
    pc.attach(pipeline, model, optimizer, replicas="trust", **options)


def _clamp_leaves(tree: dict[str, Tensor]) -> dict[str, Tensor]:
    return {path: leaf.clamp(-1, 1) for path, leaf in tree.items()}
