"""A training run under `attach`, on one real rank. It uses only the public interface."""

from __future__ import annotations

import gc
import io
import math
import warnings
import weakref
from contextlib import nullcontext
from functools import cached_property
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._composable import replicate
from torch.distributed._composable.replicate_with_fsdp import replicate as replicate_with_fsdp
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.support.lifecycles.program import BETA, OUTER_LR, OUTER_MOMENTUM, SCALE, Event, Setup
from tests.support.lifecycles.replica import Model, Replica, shard_tensor


class Groups:
    """Process groups and meshes that test programs share, because creating them takes longer than running a program."""

    def __init__(self) -> None:
        self.pair = dist.new_group([0, 1]) if dist.get_world_size() == 3 else None
        """The group of two replicas; None is the default group."""
        self.unsharded = self._make_mesh(replicate=dist.get_world_size(), shard=1)["shard"]

    @cached_property
    def sharded(self) -> DeviceMesh:
        return self._make_mesh(shard=dist.get_world_size())

    @cached_property
    def grid(self) -> DeviceMesh:
        """The 2 x 2 device mesh of two data-parallel replicas, each split between two ranks."""
        return self._make_mesh(data=2, model=2)

    @cached_property
    def stages(self) -> DeviceMesh:
        """A mesh over the same ranks as `grid`, with an extra shard dim of size 1 for HSDP."""
        return self._make_mesh(data=2, shard=1, model=2)

    @staticmethod
    def _make_mesh(**sizes: int) -> DeviceMesh:
        return init_device_mesh("cpu", tuple(sizes.values()), mesh_dim_names=tuple(sizes))


class Subject:
    """One rank's side of a training run that tests the real `attach` against the reference implementation.

    If there are more ranks than model replicas, the extra ranks stay idle until a restart with more replicas.
    """

    def __init__(self, setup: Setup, groups: Groups) -> None:
        self.setup, self.groups = setup, groups
        self.replica: Replica | None = None
        self.handle: pc.Attachment | None = None
        self._find_handle = lambda: None
        self._build_run(seed=0)

    def apply_event(self, event: Event, seed: int) -> None:
        if event.name == "restart":
            self._restart(event.change_setup(self.setup), seed)
            return
        self.setup = event.change_setup(self.setup)
        if self.replica is not None:
            self.replica.apply_event(event, self.setup, seed)
            if hasattr(self, event.name):
                getattr(self, event.name)(**event.arguments)

    def close(self, *, may_warn: bool = False) -> None:
        """Detach the pipeline and discard the model, to imitate the exit of the training process.

        This works even if the run has dropped its reference to the handle that `attach` returned.
        """
        if (handle := self._find_handle()) is not None:
            with warnings.catch_warnings():
                warnings.filterwarnings("always" if may_warn else "ignore", ".* that the ranks have not averaged")
                handle.remove()
        self.replica, self.handle, self._find_handle = None, None, lambda: None

    @property
    def rank(self) -> int:
        """The index of this rank's replica."""
        return dist.get_rank()

    @property
    def group(self) -> dist.ProcessGroup | None:
        return self.groups.pair if self.setup.replicas == 2 else None

    def build_pipeline(self) -> pc.Pipeline:
        every, outer = self.setup.every, pc.nesterov(OUTER_LR, momentum=OUTER_MOMENTUM)
        average = pc.bucketize(), pc.ring_reduce()
        match self.setup.method:
            case "gradients" if self.setup.has_residuals:
                return pc.chain(pc.error_feedback(), pc.compress("int8"), *average, pc.scale(SCALE))
            case "gradients":
                return pc.chain(*[pc.momentum(BETA)] * self.setup.has_state, *average, pc.scale(SCALE))
            case "local_sgd":
                return pc.chain(pc.local_sgd(every), *average)
            case "diloco":
                return pc.chain(pc.diloco(every, outer=outer), *average)
            case "diloco_skip_nonfinite":
                return pc.chain(pc.diloco(every, outer=outer), pc.skip_nonfinite(zeros=True), *average)
        return pc.chain(pc.streaming_diloco(every, fragments=self.setup.fragments, outer=outer), *average)

    def wrap_model(self, model: Model) -> nn.Module:
        setup = self.setup
        if setup.wrapper == "ddp_replicate":
            return replicate(model, process_group=self.group)
        if setup.wrapper == "fsdp_replicate":
            mesh = DeviceMesh.from_group(self.group or dist.group.WORLD, "cpu")
            for module in filter(None, (model.encoder, model.teacher, model)):
                replicate_with_fsdp(module, mesh=mesh)
                # After an evaluation it would keep its copies of the weights, and lose what is written to them.
                module.register_forward_hook(lambda each, *_: None if torch.is_grad_enabled() else each.reshard())
            return model
        if setup.is_ddp:
            if setup.ignored:
                DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, setup.ignored)
            return DistributedDataParallel(model, process_group=self.group, static_graph=setup.wrapper == "ddp_static")
        if setup.is_fsdp:
            mesh = self.groups.sharded if setup.between_shards else self.groups.unsharded
            others = {"fsdp": [model.head, model], "fsdp_no_root": [model.head], "fsdp_in_part": []}[setup.wrapper]
            for module in (model.encoder, model.teacher, *others):
                if module is not None:
                    fully_shard(module, mesh=mesh, reshard_after_forward=True)
        return model

    def select_group(self) -> Any:
        """Return the `group` argument of `attach`."""
        if self.setup.between_shards or self.setup.wrapper == "fsdp_replicate":
            return None
        # Under FSDP2, None would select the ranks that share the shards.
        return dist.group.WORLD if self.setup.is_fsdp and self.group is None else self.group

    def _attach_pipeline(self) -> None:
        replica = self.replica
        model = nn.ModuleList(replica.model.children()) if self.setup.wrapper == "list" else replica.wrapped
        optimizer = replica.optimizers[0] if self.setup.layout == "one" else list(replica.optimizers)
        self.handle = pc.attach(self.build_pipeline(), model, optimizer, group=self.select_group())
        self._find_handle = weakref.ref(self.handle)

    def _build_run(self, seed: int) -> None:
        if self.rank < self.setup.replicas:
            self.replica = Replica(self.setup, self.rank, seed, self.wrap_model)
            self._attach_pipeline()
            if self.setup.pruned == "after_attach":
                self.replica.prune()

    def _write_checkpoint(self) -> bytes:
        file = io.BytesIO()
        torch.save({**self.replica.save_state(), "handle": self.handle.state_dict()}, file)
        return file.getvalue()

    def _share_checkpoint(self, group: dist.ProcessGroup | None) -> bytes:
        """Save a checkpoint, and return the serialized bytes that this rank should load.

        A run that synchronizes parameters uses the first rank's checkpoint on all ranks. In a run that synchronizes
        gradients, each rank needs its own checkpoint, because the pipeline does not restore the per-rank replicas.
        """
        files = [self._write_checkpoint() if self.replica else None]
        if self.setup.method != "gradients":
            dist.broadcast_object_list(files, group=group, group_src=0)
        return files[0]

    def _load_checkpoint(self, file: bytes) -> None:
        state = torch.load(io.BytesIO(file), weights_only=False)
        self.replica.load_state(state)
        self.handle.load_state_dict(state["handle"])

    def _restart(self, setup: Setup, seed: int) -> None:
        saved_replicas, is_resized = self.setup.replicas, setup.replicas != self.setup.replicas
        if self.replica is None and not is_resized:
            self.setup = setup
            return
        file = self._share_checkpoint(None if is_resized else self.group)
        optimizers = [None] * dist.get_world_size()
        if is_resized:
            dist.all_gather_object(optimizers, self.replica and self.replica.save_state()["optimizers"])
        self.close(may_warn=not is_resized)  # the ranks differ before and after
        self.setup = setup
        self._build_run(seed)
        if self.replica is not None:
            self._load_checkpoint(file)
            if self.rank >= saved_replicas:
                self._adopt_optimizers(optimizers[:saved_replicas])

    def _adopt_optimizers(self, candidates: list[list[dict[str, Any]]]) -> None:
        """Assert that a newly added rank has loaded one of the saved optimizer states in `candidates`.

        Then overwrite the loaded state with rank 0's saved state, which the reference implementation uses for new
        ranks.
        """
        loaded = _list_values(self.replica.save_state()["optimizers"])
        assert loaded in map(_list_values, candidates), "a new rank has the optimizer state of no saved rank"
        for optimizer, saved in zip(self.replica.optimizers, candidates[0], strict=True):
            params = [param for group in optimizer.param_groups for param in group["params"]]
            for index, entries in saved["state"].items():
                for key, value in entries.items():  # in place, because the handle takes other tensors for a new state
                    entry = optimizer.state[params[index]][key]
                    entry.copy_(shard_tensor(value, entry))

    # Events.

    def step(self, batches: int = 1, nan_rank: int | None = None) -> None:
        no_sync = self.handle.no_sync if self.handle and self.setup.method == "gradients" else nullcontext
        self.replica.compute_gradients(batches, math.nan if self.rank == nan_rank else 1.0, no_sync)
        self.replica.step_optimizers()

    def skip_step(self, rank: int, is_explicit: bool = False) -> None:
        """Run a training step in which `rank` produces NaN gradients.

        Each rank that ends up with NaN gradients calls `zero_grad`, and skips ``optimizer.step()`` unless `is_explicit`
        is true.
        """
        self.replica.compute_gradients(1, math.nan if self.rank == rank else 1.0)
        has_nan = self.rank == rank or self.setup.method == "gradients"
        if has_nan:
            self.replica.model.zero_grad()
        if is_explicit or not has_nan:
            self.replica.step_optimizers()

    def collect_garbage(self) -> None:
        gc.collect()

    def drop_handle(self) -> None:
        self.handle = None
        gc.collect()

    def finish(self) -> None:
        self.handle.finish()

    def finish_early(self, rank: int) -> None:
        if self.rank == rank:
            self.finish()
        else:  # the next round is postponed by 16 steps before it fails
            for _ in range(self.setup.every + 17):
                self.step()

    def save(self) -> None:
        self._saved = self._share_checkpoint(self.group)

    def roll_back(self) -> None:
        self._load_checkpoint(self._saved)

    def remove(self) -> None:
        self.handle.finish()
        self.handle.remove()
        self.handle, self._find_handle = None, lambda: None

    def reattach(self) -> None:
        if self.handle is not None:
            self.remove()
        self._attach_pipeline()


def _list_values(optimizers: list[dict[str, Any]]) -> list[dict[Any, Any]]:
    return [{(i, key): x.tolist() for i, own in each["state"].items() for key, x in own.items()} for each in optimizers]
