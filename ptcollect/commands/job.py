"""The training job that ``plan`` describes, and its step times and memory on CPUs or GPUs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from ptcollect.adapters.fsdp.early_call import can_send_by_unit
from ptcollect.codecs.codec import Codec
from ptcollect.commands.arguments import read_pipeline
from ptcollect.commands.candidates import Candidate, compare, one_rank_alone
from ptcollect.commands.gpu_candidates import STOCK, compare_on_gpus, make_uniform
from ptcollect.engine.simulation.gpu import StepCompute
from ptcollect.engine.simulation.link import Link

ACTIVATION_SHARE = 0.2  # of a GPU's memory
# CPU seconds per parameter. Over TCP, gloo's all-reduce was measured at 4.1 to 4.5 ns, and "sqrt8" at 3.1 to 3.4.
_TCP_SECONDS, _TCP_CODEC_SECONDS = 4.3e-9, 3.3e-9
_LOOPBACK_SECONDS, _SHARED_MEMORY_SECONDS = 2.5e-9, 0.5e-9  # DDP and pipelines on one host, fitted to link_speed.json
_CALL_SECONDS = 3e-3  # on a tiny model, a pipeline takes 1.4 to 7 ms more per step than DDP
_BUCKET_ELEMENTS = 25 * 2**20 // 4  # DDP's default


@dataclass(frozen=True)
class PlanJob:
    """A model on a cluster. Apart from `on_gpus` and `gpu_memory`, the fields are arguments of `compare_on_gpus`."""

    on_gpus: bool
    params: int
    frozen_params: int
    param_dtype: torch.dtype
    compute: float
    micro_batches: int
    wrapper: str
    weights: Codec | None
    world: int
    ranks_per_node: int | None
    link: Link
    memory_bandwidth: float
    codec_speed: Path | None
    gpu_memory: float
    """The bytes that one GPU can hold."""

    @property
    def node_size(self) -> int:
        """The number of ranks in a node."""
        return self.ranks_per_node or self.link.node_size

    @property
    def spans_nodes(self) -> bool:
        """Whether the job has several nodes."""
        return self.node_size < self.world

    @property
    def shards(self) -> int:
        """The number of ranks that hold one copy of the model between them."""
        return {"ddp": 1, "hsdp": self.node_size, "fsdp": self.world}[self.wrapper]

    @property
    def is_plain_ddp_stock(self) -> bool:
        """Whether the stock setting is DDP without the bf16 hook."""
        needs_hook = self.on_gpus and self.param_dtype == torch.float32 and self.world > 1
        return self.wrapper == "ddp" and not needs_hook

    @property
    def keeps_unsharded_gradients(self) -> bool:
        """Whether FSDP2 accumulates whole gradients, because only the last micro-batch reduces them."""
        return self.wrapper == "fsdp" and self.micro_batches > 1

    def predict_gpu_bytes(self, row: Candidate | None = None) -> float:
        """Return the bytes per GPU of the weights, the gradients, AdamW's two moments and the pipeline of `row`."""
        if not self.on_gpus:
            return 0.0
        total = self.param_dtype.itemsize * (4 * self.params + self.frozen_params) / self.shards
        if self.keeps_unsharded_gradients:
            total += torch.bfloat16.itemsize * self.params
        return total if row is None else total + (row.total_bytes or row.state_bytes)

    def predict_rows(self, names: Iterable[str], *, warn: bool = False, with_stock: bool = True) -> list[Candidate]:
        """Return the rows of these pipelines, and on GPUs that of the stock setting, fastest first."""
        pipelines = ((name, read_pipeline(name)) for name in names)
        if not self.on_gpus:
            return compare(
                pipelines,
                self.params,
                world=self.world,
                link=self.link,
                codec_speed=self.codec_speed,
                ranks_per_node=self.ranks_per_node,
                warn=warn,
            )
        return compare_on_gpus(
            pipelines,
            self.params,
            world=self.world,
            link=self.link,
            compute=self.compute,
            memory_bandwidth=self.memory_bandwidth,
            wrapper=self.wrapper,
            param_dtype=self.param_dtype,
            weights=self.weights,
            codec_speed=self.codec_speed,
            ranks_per_node=self.ranks_per_node,
            warn=warn,
            micro_batches=self.micro_batches,
            frozen_params=self.frozen_params,
            with_stock=with_stock,
        )

    def predict_step(self, row: Candidate) -> float:
        """Return the step time of `row`, including the overlap and the CPU time that a CPU row leaves out."""
        seconds = self.compute + row.seconds
        if self.on_gpus or self.world == 1:
            return seconds
        seconds += self._estimate_cpu_seconds(row) * self.params / row.pipeline.period
        if row.name != STOCK:
            seconds += _CALL_SECONDS / row.pipeline.period
        if row.name in (STOCK, "dense") or can_send_by_unit(row.pipeline):
            step = StepCompute(self.compute, self.params, self.frozen_params, self.micro_batches)
            late_share = max(step.embedding_share, min(_BUCKET_ELEMENTS / self.params, 1))  # sent after backward
            transfer = row.stages.get("average", 0.0)
            seconds -= (1 - late_share) * min(transfer, step.backward_seconds)
        return seconds

    def _estimate_cpu_seconds(self, row: Candidate) -> float:
        """Return the CPU time of one synchronization per parameter, unless `row` includes a measured one."""
        compresses = any(stage.loses for stage in row.pipeline.all_stages())
        is_included = self.codec_speed is not None and None not in row.unmeasured.values()
        if compresses and is_included:
            return 0.0
        if self.spans_nodes:
            return _TCP_CODEC_SECONDS if compresses else _TCP_SECONDS
        return _LOOPBACK_SECONDS if row.name == STOCK else _SHARED_MEMORY_SECONDS

    def shrink_to_node(self, ranks: int, batches: int) -> tuple[PlanJob, Candidate]:
        """Return the job in which `ranks` ranks of one node each accumulate `batches` batches, and its stock row."""
        passes = batches * self.micro_batches
        reductions = 1 if self.wrapper == "ddp" else passes  # FSDP2 would otherwise keep unsharded gradients
        node = replace(self, world=ranks, ranks_per_node=ranks, link=make_uniform(self.link, self.world, ranks))
        node = replace(node, compute=batches * self.compute, micro_batches=passes // reductions)
        if ranks == 1 or self.wrapper == "hsdp":  # HSDP's compute time includes the traffic within a node
            return node, replace(one_rank_alone(1), name=STOCK)
        (row,) = replace(node, compute=node.compute / reductions).predict_rows([] if self.on_gpus else ["dense"])
        totals = {key: reductions * getattr(row, key) for key in ("seconds", "bytes", "messages")}
        return node, replace(row, name=STOCK, peak_bytes=0, **totals)

    def list_less_sharded(self) -> Iterator[PlanJob]:
        """Yield the same job under HSDP and under DDP, if these shard the model less and it still fits a GPU."""
        hsdp = replace(self, wrapper="hsdp", weights=None)
        if 1 < hsdp.shards < self.shards and hsdp.predict_gpu_bytes() < self.gpu_memory:
            node, row = self.shrink_to_node(self.node_size, 1)
            yield replace(hsdp, compute=node.predict_step(row))
        ddp = replace(self, wrapper="ddp", weights=None)  # HSDP's compute time is an upper bound for DDP's
        if self.wrapper != "ddp" and ddp.predict_gpu_bytes() < self.gpu_memory:
            yield ddp
