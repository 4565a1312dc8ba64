"""The training job that ``plan`` describes, and its step times on CPUs or GPUs."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from ptcollect.adapters.fsdp.early_call import can_send_by_unit
from ptcollect.codecs.codec import Codec
from ptcollect.commands.arguments import read_pipeline
from ptcollect.commands.candidates import Candidate, compare
from ptcollect.commands.gpu_candidates import compare_on_gpus, make_uniform
from ptcollect.interpreters.planning.gpu_step import StepCompute
from ptcollect.interpreters.planning.link import Link

CPU_CODEC_SECONDS = 2e-9  # per parameter; on the safe side, as "sqrt8" adds 0.5 ns on one host in link_speed.json
_BUCKET_ELEMENTS = 25 * 2**20 // 4  # DDP's default


@dataclass(frozen=True)
class PlanJob:
    """A model on a cluster. Apart from `on_gpus`, the fields are the arguments of `compare_on_gpus`."""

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

    @property
    def node_size(self) -> int:
        """The number of ranks in a node."""
        return self.ranks_per_node or self.link.node_size

    @property
    def replica_bytes(self) -> float:
        """The memory per rank if one node holds the model: weights, gradients and AdamW's two moments."""
        shards = 1 if self.wrapper == "ddp" else self.node_size
        return self.param_dtype.itemsize * (4 * self.params + self.frozen_params) / shards

    def predict_rows(self, names: Iterable[str], *, warn: bool = False) -> list[Candidate]:
        """Return the rows of these pipelines, and on GPUs that of the stock setting, fastest first."""
        pipelines = ((name, read_pipeline(name)) for name in names)
        options = dict(vars(self))
        if options.pop("on_gpus"):
            return compare_on_gpus(pipelines, **options, warn=warn)
        cpu_options = {key: options[key] for key in ("params", "world", "link", "codec_speed", "ranks_per_node")}
        return compare(pipelines, **cpu_options, warn=warn)

    def predict_step(self, row: Candidate) -> float:
        """Return the step time of `row`, including the overlap and the codec time that a CPU row leaves out."""
        seconds = self.compute + row.seconds
        if self.on_gpus:
            return seconds
        if row.name != "dense" and self.codec_speed is None:
            seconds += CPU_CODEC_SECONDS * self.params / row.pipeline.period
        if row.name == "dense" or can_send_by_unit(row.pipeline):
            step = StepCompute(self.compute, self.params, self.frozen_params, self.micro_batches)
            late_share = max(step.embedding_share, min(_BUCKET_ELEMENTS / self.params, 1))  # sent after backward
            transfer = row.stages.get("average", 0.0)
            seconds -= (1 - late_share) * min(transfer, step.backward_seconds)
        return seconds

    def predict_one_node(self, ranks: int, batches: int) -> float:
        """Return the stock step time of `ranks` ranks in one node, each of which accumulates `batches` batches."""
        if ranks == 1 or self.wrapper == "hsdp":  # HSDP's compute time includes the traffic within a node
            return batches * self.compute
        node = replace(self, world=ranks, link=make_uniform(self.link, self.world, ranks))
        node = replace(node, compute=batches * self.compute, micro_batches=batches * self.micro_batches)
        (stock,) = node.predict_rows([] if self.on_gpus else ["dense"])
        return node.predict_step(stock)
