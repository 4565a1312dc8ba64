"""Predicts each pipeline's cost when it replaces FSDP2's reduce-scatter, for ``plan --backend nccl --wrapper fsdp``."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from ptcollect.adapters.fsdp.pipelines import check_for_shards, is_plain_mean
from ptcollect.codecs.codec import Codec
from ptcollect.commands.candidates import Candidate, needs_nodes
from ptcollect.commands.steps_to_loss import steps_to_loss
from ptcollect.errors import PipelineError
from ptcollect.interpreters.planning import gpu_step
from ptcollect.interpreters.planning.fsdp_load import ShardedModel
from ptcollect.interpreters.planning.gpu_load import Load
from ptcollect.interpreters.planning.memory import count_bytes
from ptcollect.interpreters.planning.shapes import build_meta_tree
from ptcollect.interpreters.planning.speed import Speeds
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.compress import list_codecs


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
