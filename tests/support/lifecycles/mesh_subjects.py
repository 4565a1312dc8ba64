"""Training runs under test on a 2 x 2 mesh: two replicas of a model that is split between two ranks."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import ptcollect as pc
from tests.support.lifecycles.program import SCALE
from tests.support.lifecycles.replica import BATCH, HIDDEN, INPUTS, OUTPUTS, Model
from tests.support.lifecycles.subject import Subject

MICROBATCHES = 2


class MeshSubject(Subject):
    @property
    def rank(self) -> int:
        return self.groups.grid.get_local_rank("data")

    @property
    def group(self) -> dist.ProcessGroup:
        return self.groups.grid.get_group("data")


class TensorParallelSubject(MeshSubject):
    """A test run that trains two tensor-parallel replicas with DiLoCo and int8 compression.

    The normalization layer and the output layer's bias are replicated across the tensor-parallel ranks.
    """

    def build_pipeline(self) -> pc.Pipeline:
        lossy = pc.error_feedback(), pc.bucketize(), pc.compress("int8")
        return pc.chain(pc.diloco(self.setup.every), *lossy, pc.ring_reduce(axis="data"))

    def wrap_model(self, model: Model) -> nn.Module:
        styles = {"encoder": ColwiseParallel(), "head": RowwiseParallel()}
        return parallelize_module(model, self.groups.grid["model"], styles)

    def select_group(self) -> Any:
        return self.groups.grid["data"]


class HybridSubject(MeshSubject):
    """A test run that trains with HSDP on a 2 x 2 mesh.

    The two ranks of a replica each process half of that replica's batch.
    """

    def wrap_model(self, model: Model) -> nn.Module:
        for module in (model.encoder, model):
            fully_shard(module, mesh=self.groups.grid, reshard_after_forward=True)
        return model

    def select_group(self) -> Any:
        return "shards" if self.setup.between_shards else None

    def step(self, **options: Any) -> None:
        self.replica.rows = slice(self.groups.grid.get_local_rank("model"), None, 2)
        super().step(**options)

    def skip_step(self, **options: Any) -> None:
        self.replica.rows = slice(self.groups.grid.get_local_rank("model"), None, 2)
        super().skip_step(**options)


class SlicedSubject(HybridSubject):
    """A test run that trains a DDP model with DiLoCo between two nodes of two ranks each.

    Each rank processes half of its node's batch, and stores half of the DiLoCo state.
    """

    def wrap_model(self, model: Model) -> nn.Module:
        return nn.parallel.DistributedDataParallel(model)

    def select_group(self) -> Any:
        return self.group

    def _write_checkpoint(self) -> bytes:
        """Return the serialized checkpoint, after checking that the first rank of a node has the whole state."""
        file = super()._write_checkpoint()
        assert self.handle.list_sliced_parameters()
        whole = self.handle.read_whole_state()
        if self.groups.grid.get_local_rank("model") == 0:
            torch.testing.assert_close(self.handle.state, whole, rtol=0, atol=0)
        return file


class GPipeSubject(MeshSubject):
    """A GPipe run with one FSDP2 module per stage, whose schedule reduces the gradients outside of backward."""

    def build_pipeline(self) -> pc.Pipeline:
        # Only a pipeline with state needs to know where a step ends; this one loses nothing.
        if self.setup.method == "gradients" and (self.setup.between_shards or self.setup.has_all_reduce):
            return pc.chain(pc.error_feedback(), pc.compress(pc.codecs.topk(1.0)), pc.ring_reduce(), pc.scale(SCALE))
        return super().build_pipeline()

    def select_mesh(self) -> DeviceMesh:
        return self.groups.grid["data"] if self.setup.between_shards else self.groups.unsharded

    def wrap_model(self, model: Model) -> nn.Module:
        grid = self.groups.grid
        index = grid.get_local_rank("model")
        setattr(model, "encoder" if index else "head", None)
        fully_shard(model, mesh=self.select_mesh())
        rows, widths = BATCH // MICROBATCHES, (INPUTS, HIDDEN, OUTPUTS)
        stage = PipelineStage(
            model,
            index,
            2,
            torch.device("cpu"),
            input_args=torch.zeros(rows, widths[index], requires_grad=index > 0),
            output_args=torch.zeros(rows, widths[index + 1], requires_grad=True),
            group=grid.get_group("model"),
        )
        self._schedule = ScheduleGPipe(stage, MICROBATCHES, nn.MSELoss())
        return model

    def step(self) -> None:
        self.replica.model.zero_grad()
        x, y = self.replica.draw_batch()
        if self.replica.model.head is None:
            self._schedule.step(x)
        else:
            self._schedule.step(target=y)
        self.replica.step_optimizers()


class HybridGPipeSubject(GPipeSubject):
    """A GPipe run in which each stage uses HSDP, on a mesh with a replicate dim."""

    def select_mesh(self) -> DeviceMesh:
        return self.groups.stages["data", "shard"]

    def select_group(self) -> Any:
        return None
