"""Predicts the GPU step time of each pipeline and of the best stock PyTorch setup, for ``plan --backend nccl``.

Pipelines are modeled the way `attach` runs them.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from torch import Tensor

from ptcollect.adapters.fsdp.early_call import can_send_by_unit
from ptcollect.adapters.fsdp.pipelines import check_for_shards, is_plain_mean
from ptcollect.codecs.codec import Codec
from ptcollect.commands import candidates
from ptcollect.commands.arguments import read_pipeline
from ptcollect.commands.candidates import Candidate, needs_nodes
from ptcollect.commands.steps_to_loss import steps_to_loss
from ptcollect.engine.call.in_place import can_defer_results
from ptcollect.engine.simulation import gpu as gpu_step
from ptcollect.engine.simulation.cluster import Cluster
from ptcollect.engine.simulation.gpu import HSDP_HOST_SECONDS, Load, ShardedModel, count_load
from ptcollect.engine.simulation.link import Link, TwoLevel
from ptcollect.engine.simulation.one_rank import NotAlikeError
from ptcollect.engine.simulation.plan import count_bytes, read_world
from ptcollect.engine.simulation.shapes import build_meta_tree, build_transformer_shapes
from ptcollect.engine.simulation.speed import Speeds
from ptcollect.errors import PipelineError
from ptcollect.foundation.options import Check
from ptcollect.foundation.value import whole_number
from ptcollect.stages.inputs import runs_on_weights
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.compress import list_codecs
from ptcollect.transforms.error_feedback import list_span_keepers
from ptcollect.transforms.parameters.local_steps import skip_to_step

STOCK = "stock bf16"


def compare_on_gpus(
    pipelines: Iterable[tuple[str, Pipeline]],
    params: int,
    *,
    world: int,
    link: Link,
    compute: float,
    memory_bandwidth: float,
    wrapper: str = "ddp",
    param_dtype: torch.dtype = torch.float32,
    weights: Codec | None = None,
    codec_speed: Path | None = None,
    ranks_per_node: int | None = None,
    warn: bool = True,
    micro_batches: int = 1,
    frozen_params: int = 0,
    with_stock: bool = True,
) -> list[Candidate]:
    """Predict the GPU cost of stock PyTorch and of each pipeline, and return the candidates, fastest first.

    A candidate's `seconds` count only the time that does not overlap with computation. `compute` is the computation
    time of all `micro_batches` together. `params` does not include `frozen_params`.

    Under DDP, gradients have `param_dtype`; FSDP2 reduces them in bfloat16. The wrapper ``"hsdp"`` shards within each
    node. ``"fsdp"`` shards over all ranks and compresses the all-gathers with the codec `weights`, except in the stock
    baseline. Pipelines that average parameters run between the nodes, as with ``group="nodes"``.

    Raises:
        ValueError: the ranks or a pipeline do not fit the link, the nodes or the wrapper.
    """
    read_world(world)
    link.check(world)
    if ranks_per_node is None and link.node_size > 1:
        ranks_per_node = link.node_size
    node_size = 1 if ranks_per_node is None else whole_number("--ranks-per-node", ranks_per_node)
    candidates.check_nodes(world, node_size)
    if wrapper == "hsdp" and ranks_per_node in (None, world):
        raise ValueError(
            f"--wrapper hsdp: expected at least two nodes, each a shard group, got {world} ranks in one; "
            "pass a --ranks-per-node below --world"
        )
    group = _Group(world, ranks_per_node, make_uniform(link, world, node_size))
    speeds = Speeds(codec_speed)
    step = gpu_step.StepCompute(compute, params, frozen_params, micro_batches)
    if wrapper == "fsdp":
        if world < 2:
            raise ValueError(f"--wrapper fsdp: expected a --world of at least 2 shards, got {world}")
        model = ShardedModel(params + frozen_params, params, world, group.link)
        sharded = FSDPJob(model, step, memory_bandwidth, speeds)
        rows = [sharded.predict_line(STOCK, read_pipeline("dense"), weights=None)] if with_stock else []
        rows += [sharded.predict_line(name, pipeline, weights) for name, pipeline in pipelines]
    else:
        job = _Job(step, param_dtype, group, wrapper == "hsdp", memory_bandwidth, speeds)
        rows = [job.predict_stock()] if with_stock else []
        rows += itertools.starmap(job.predict_line, pipelines)
    if codec_speed is not None:  # what it lacks has been estimated from the memory bandwidth
        rows = [replace(row, unmeasured=speeds.unlisted) for row in rows]
    return sorted((row if warn else replace(row, warnings=()) for row in rows), key=lambda row: row.seconds)


@dataclass(frozen=True)
class _Group:
    """The ranks among which a pipeline runs."""

    size: int
    ranks_per_node: int | None
    link: TwoLevel
    shards: int = 1
    """How many such groups divide the model among themselves."""

    def select_one_per_node(self) -> _Group:
        """Return the inter-node group, which has one rank from each node.

        If the ranks of a node share an uplink, the group gets one rank's share of the bandwidth.
        """
        node_size, uplink = self.link.node_size, self.link.between
        sharers = node_size if self.link.shared_uplink else 1
        share = Link(uplink.bandwidth / sharers, uplink.latency, uplink.message_overhead * sharers)
        return _Group(self.size // node_size, 1, replace(self.link, between=share, ranks_per_node=1), node_size)


@dataclass(frozen=True)
class _Job:
    step: gpu_step.StepCompute
    param_dtype: torch.dtype
    world: _Group
    is_hsdp: bool
    memory_bandwidth: float
    speeds: Speeds

    def predict_stock(self) -> Candidate:
        """Predict the cost of the stock PyTorch baseline, a bfloat16 all-reduce.

        The baseline has no consistency check. The cost of casting is included only for float32 gradients under DDP.
        """
        casts = not self.is_hsdp and self.param_dtype != torch.bfloat16
        row = self.predict_line(STOCK, read_pipeline("bf16" if casts else "dense"), check="off")
        stages = {"transfer": row.stages["transfer"], "device": row.stages["device"] if casts else 0.0}
        return replace(row, seconds=sum(stages.values()), stages=stages, warnings=(), peak_bytes=0)

    def predict_line(self, name: str, pipeline: Pipeline, check: Check = "every_step") -> Candidate:
        """Predict the cost of `pipeline` on the ranks and tensors that `attach` would run it on."""
        on_weights, has_mesh = runs_on_weights(pipeline), candidates.needs_nodes(pipeline)
        if self.is_hsdp and has_mesh:
            raise ValueError(
                f'{name}: expected a pipeline without mesh dims, such as "sqrt8": --wrapper hsdp already runs it '
                'between the nodes, so remove axis= from its reducers, and stages such as shard("local")'
            )
        node_size = self.world.link.node_size
        has_twins = on_weights and not has_mesh and 1 < node_size < self.world.size
        group = self.world.select_one_per_node() if self.is_hsdp or has_twins else self.world
        dtype = torch.bfloat16 if self.is_hsdp and not on_weights else self.param_dtype
        tree = _make_shard(self.step.params, group.shards, dtype)
        try:
            row = self._predict_calls(name, pipeline, tree, group, check)
        except (NotAlikeError, RuntimeError):  # `plan` simulates all ranks, or explains why it cannot
            (row,) = candidates.compare(
                [(name, pipeline)],
                tree,
                world=group.size,
                link=group.link,
                codec_speed=self.speeds.table or None,
                ranks_per_node=group.ranks_per_node,
                backend="nccl",
            )
            row = replace(
                row,
                warnings=(
                    *row.warnings,
                    "its ranks run different operations, so the prediction assumes no overlap with backward",
                ),
            )
        if has_twins and not self.is_hsdp:  # DDP averages the gradients within each node at every step
            node = replace(self, world=replace(self.world, size=node_size))
            row = _add_rows(row, node.predict_line(name, read_pipeline("dense"), check="off"))
        return row

    def _predict_calls(
        self, name: str, pipeline: Pipeline, tree: dict[str, Tensor], group: _Group, check: Check
    ) -> Candidate:
        """Predict the cost per step of `pipeline`, averaged over one period of its communication schedule."""
        mesh = candidates.choose_mesh(name, pipeline, group.size, group.ranks_per_node)
        cluster = Cluster("plan", pipeline, read_world(mesh), None, "nccl", group.link)
        cycle, state = candidates.cycle_of(pipeline, mesh), pipeline.init(tree)
        loads = [
            count_load(pipeline, tree, skip_to_step(pipeline, state, step), cluster, group.link, check)
            for step in cycle
            if not pipeline.quiet(step)
        ]
        if self.is_hsdp and not (is_plain_mean(pipeline) or can_send_by_unit(pipeline)):
            loads = [replace(load, starts_early=False) for load in loads]
        if self.is_hsdp:
            units_seconds = (gpu_step.estimate_layers(self.step.params) + 1) * HSDP_HOST_SECONDS
            for load in loads:  # a plain mean is left to FSDP2's own all-reduce
                load.host_seconds = 0.0 if is_plain_mean(pipeline) else load.host_seconds + units_seconds
        times = [self._predict_times(load) for load in loads]
        stages = {stage: sum(each[stage] for each in times) / len(cycle) for stage in times[0]}
        numel = sum(leaf.numel() for leaf in tree.values())
        is_float32_ddp = not self.is_hsdp and self.param_dtype == torch.float32
        can_reuse = is_float32_ddp and can_defer_results(pipeline) and bool(list_span_keepers(pipeline))
        state_bytes, peak_bytes = gpu_step.predict_memory(
            loads[0], count_bytes(state), group.link.node_size, can_reuse=can_reuse
        )
        if self.is_hsdp and can_send_by_unit(pipeline):
            peak_bytes += self._count_waiting_bytes(pipeline, numel)
        return Candidate(
            name,
            pipeline,
            seconds=sum(stages.values()),
            bytes=sum(load.traffic.bytes for load in loads) / len(cycle),
            messages=sum(load.traffic.messages for load in loads) / len(cycle),
            stages=stages,
            steps=steps_to_loss(pipeline, pipeline.period, group.size),
            warnings=tuple(_list_warnings(pipeline, loads[0], stages, group.size, numel)),
            state_bytes=state_bytes,
            peak_bytes=peak_bytes + (4 * numel if runs_on_weights(pipeline) else 0),  # the new weights
            bytes_between_nodes=sum(load.bytes_between_nodes for load in loads) / len(cycle),
        )

    def _count_waiting_bytes(self, pipeline: Pipeline, numel: int) -> int:
        """Return the extra memory, in bytes, for holding the pipeline's results until HSDP's backward pass ends.

        The buffers that stock HSDP would need anyway are subtracted.
        """
        is_float32 = self.param_dtype == torch.float32
        if not can_defer_results(pipeline):  # the input and the result of a later stage
            waiting = 2 * numel * self.param_dtype.itemsize
        elif pipeline.state_names and not is_float32:
            waiting = numel * self.param_dtype.itemsize
        else:
            waiting = list_codecs(pipeline)[-1].wire_bytes(numel)
        stock = 2 * numel if is_float32 else 0  # its bfloat16 buffers
        return max(waiting - stock, 0)

    def _predict_times(self, load: Load) -> dict[str, float]:
        waits = gpu_step.predict_waits(load, self.step.backward_seconds, self.step)
        return waits | {"device": gpu_step.predict_device_seconds(load, self.memory_bandwidth, self.speeds)}


def make_uniform(link: Link, world: int, node_size: int) -> TwoLevel:
    """Convert `link` to a `TwoLevel` link, with one speed within nodes and one between them.

    For a matrix of links, each level takes its slowest pair, since collectives wait for that pair.
    """
    if isinstance(link, TwoLevel):
        return replace(link, ranks_per_node=node_size)
    if link.alike:
        return TwoLevel(inside=link, between=link, ranks_per_node=node_size)
    pairs = list(itertools.permutations(range(world), 2))

    def find_slowest(*, is_inside: bool) -> Link:
        routes = [link.route(a, b) for a, b in pairs if (a // node_size == b // node_size) == is_inside]
        return Link(
            1 / (max((route.seconds_per_byte for route in routes), default=0.0) or 1e-300),
            max((route.latency for route in routes), default=0.0),
            max((route.overhead for route in routes), default=0.0),
        )

    inside, between = find_slowest(is_inside=True), find_slowest(is_inside=False)
    return TwoLevel(inside=inside, between=between, ranks_per_node=node_size)


def _make_shard(params: int, shards: int, dtype: torch.dtype) -> dict[str, Tensor]:
    """Return one rank's dim-0 shard of each parameter of a transformer, as meta tensors."""
    return {
        path: torch.empty(-(-rows // shards), *others, dtype=dtype, device="meta")
        for path, (rows, *others) in build_transformer_shapes(params).items()
    }


def _add_rows(row: Candidate, extra: Candidate) -> Candidate:
    stages = Counter(row.stages)
    stages.update(extra.stages)
    totals = {key: getattr(row, key) + getattr(extra, key) for key in ("seconds", "bytes", "messages")}
    return replace(row, stages=dict(stages), **totals)


def _list_warnings(pipeline: Pipeline, load: Load, stages: dict[str, float], ranks: int, numel: int) -> Iterator[str]:
    ring_bytes = 2 * (ranks - 1) / ranks * 4 * numel
    if load.traffic.bytes > 1.01 * ring_bytes:
        yield candidates.describe_excess_bytes(pipeline, load.traffic.bytes, ring_bytes, ranks, numel)
    transfer, port = max(((seconds, port) for port, seconds in load.link_seconds.items()), default=(0.0, ""))
    if stages["host"] > candidates.NOTICEABLE_SECONDS:
        yield candidates.describe_host_limit(pipeline, load.host_seconds, transfer)
    elif stages["transfer"] > candidates.NOTICEABLE_SECONDS and load.latency_seconds[port] > transfer / 2:
        yield candidates.describe_latency_limit(load.latency_seconds[port] / transfer)


# Predicts each pipeline's cost when it replaces FSDP2's reduce-scatter, for ``plan --backend nccl --wrapper fsdp``.


@dataclass(frozen=True)
class FSDPJob:
    """The cost model of an FSDP2 training step.

    Weights are all-gathered in every forward and backward pass. Gradients are reduced only for the last micro-batch.
    """

    model: ShardedModel
    step: gpu_step.StepCompute
    memory_bandwidth: float
    speeds: Speeds

    def predict_line(self, name: str, pipeline: Pipeline, weights: Codec | None) -> Candidate:
        """Return the predicted cost of ``attach(pipeline, weights=weights)``, as a row of the ``plan`` table.

        Raises:
            ValueError: the pipeline cannot run between shards, or is not modeled there.
        """
        codec = _find_codec(name, pipeline)
        has_residual = "error_feedback" in pipeline.state_names
        gather, last = Load(starts_early=True), Load(starts_early=True)
        self.model.add_all_gather(gather, weights)
        self.model.add_all_gather(last, weights)
        self.model.add_reduce_scatter(last, codec, has_residual=has_residual)
        micro_batches = self.step.micro_batches
        stages = Counter(self._predict_times(gather, self.step.forward_seconds, passes=micro_batches))
        stages.update(self._predict_times(gather, self.step.backward_seconds, passes=micro_batches - 1))
        stages.update(self._predict_times(last, self.step.backward_seconds, passes=1))

        state_bytes = count_bytes(pipeline.init(build_meta_tree(self.model.trained_params))) // self.model.parts
        float32_copies = (codec is not None) + has_residual
        buffer_bytes = 4 * float32_copies * self.model.largest_unit * self.model.trained_params // self.model.params
        if weights is not None:
            buffer_bytes += weights.wire_bytes(self.model.largest_unit)
        return Candidate(
            name,
            pipeline,
            seconds=sum(stages.values()),
            bytes=(2 * micro_batches - 1) * gather.traffic.bytes + last.traffic.bytes,
            messages=(2 * micro_batches - 1) * gather.traffic.messages + last.traffic.messages,
            stages=dict(stages),
            steps=steps_to_loss(pipeline, 1, self.model.ranks),
            state_bytes=state_bytes,
            peak_bytes=state_bytes + buffer_bytes,  # the next state is built beside the current one
            weights=weights,
            bytes_between_nodes=(2 * micro_batches - 1) * gather.bytes_between_nodes + last.bytes_between_nodes,
        )

    def _predict_times(self, load: Load, pass_seconds: float, passes: int) -> dict[str, float]:
        times = gpu_step.predict_waits(load, pass_seconds, self.step)
        times["device"] = gpu_step.predict_device_seconds(load, self.memory_bandwidth, self.speeds)
        return {stage: passes * seconds for stage, seconds in times.items()}


def _find_codec(name: str, pipeline: Pipeline) -> Codec | None:
    """Return the codec of all gradients, or None if they are not compressed."""
    try:
        check_for_shards(pipeline)
    except PipelineError as error:
        raise ValueError(f"{name}: cannot run under --wrapper fsdp; try --wrapper hsdp. {error}") from error
    codecs = list_codecs(pipeline)
    if needs_nodes(pipeline) or len(codecs) > 1 or len(list(pipeline.reducers())) > 1:
        raise ValueError(
            f"{name}: --wrapper fsdp models only one reducer and at most one codec, without mesh dims (axis=); pass "
            'a pipeline such as "sqrt8"'
        )
    return codecs[0] if codecs and not is_plain_mean(pipeline) else None
