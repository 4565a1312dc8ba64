"""A parameter pipeline that runs after each optimizer step, and checkpoints of replicas that differ."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import optree
import torch
from torch import Tensor
from torch.optim import Optimizer

from ptcollect.adapters.arguments import named
from ptcollect.adapters.checkpoint import consolidate
from ptcollect.adapters.handle import Handle
from ptcollect.adapters.loop import sync_params
from ptcollect.adapters.optimizer_steps import StepListener
from ptcollect.comm.context import position
from ptcollect.compiling import eager
from ptcollect.errors import PipelineError
from ptcollect.leaves.buffers import select_replicated_buffers
from ptcollect.leaves.dtensors import is_dtensor, local, shard_of, whole
from ptcollect.leaves.modules import trained
from ptcollect.leaves.tree import Leaves
from ptcollect.parameters.local_steps import count_steps_to_sync, is_idle
from ptcollect.parameters.offload import move_to_cpu
from ptcollect.runtime.process_groups import axes_of
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage import Stage
from ptcollect.state.formats import make_state, read_step
from ptcollect.state.layout import StageStates, State
from ptcollect.step.resume import resumed
from ptcollect.torch_internals.models import is_dummy_step


class ParameterSync(Handle):
    """Calls `sync_params` with `settings` after each step of the last of `optimizers`."""

    def __init__(
        self,
        pipeline: Pipeline,
        model: torch.nn.Module,
        optimizers: Sequence[Optimizer],
        options: dict[str, Any],
        settings: dict[str, Any],
    ) -> None:
        super().__init__(pipeline, options)
        self._model, self._optimizers, self._settings = model, optimizers, settings
        self.companions: dict[str, Any] = {}
        """Other objects with a ``state_dict`` that differs between ranks: the scaler, learning rate schedulers."""
        self._params = named(model)
        self._like = trained(self._params)
        self._last_trained: dict[str, int] = {}
        """The last step in which each parameter required a gradient."""
        self._local_weights: Leaves | None = None
        self._steps, self._is_fresh = 0, True
        self.state = self._init_state()
        self._listener = StepListener(optimizers[-1], self._step)
        self._hooks = [optimizer.register_step_pre_hook(self._prepare_state) for optimizer in optimizers]

    def remove(self) -> None:
        """Remove the hooks from the optimizers."""
        self._listener.remove()
        for hook in self._hooks:
            hook.remove()

    def reset(self) -> None:
        super().reset()
        self._steps, self._local_weights, self._last_trained = 0, None, {}

    def _init_state(self, state: State | None = None) -> State:
        params = move_to_cpu(trained(self._like)) if self._settings["offload"] else self._like
        return self.pipeline.init(params, state)

    def _step(self) -> None:
        self._prepare_state()  # a skipped step runs no hook
        self._local_weights = None
        step = read_step(self.state)
        if step and is_idle(self.pipeline, step):  # spares sync_params a walk over the model
            self.state = self.state | {"step": step + 1}
        else:
            with self._unfreeze_unsynchronized():
                self.state = sync_params(self.pipeline, self._model, self.state, **self._settings, **self._options)
        self._steps += 1

    @contextmanager
    def _unfreeze_unsynchronized(self) -> Iterator[None]:
        """Include frozen parameters until their last update is averaged; later the outer momentum would move them."""
        synchronized = self._steps - count_steps_to_sync(self.pipeline)
        with ExitStack() as refreeze:
            for name, step in self._last_trained.items():
                if step > synchronized and not (param := self._params[name]).requires_grad:
                    param.requires_grad_(True)
                    refreeze.callback(param.requires_grad_, False)
            yield

    @eager
    def _prepare_state(self, *_: object) -> None:
        """Record parameters in the state just before their first update, while they are equal on all ranks."""
        if is_dummy_step():  # weights are about to be loaded
            return
        if self._is_fresh:  # weights may have been loaded since attach
            self._params = named(self._model)
            self._like = trained(self._params)
            self.state, self._is_fresh = self._init_state(), False
            self._last_trained = dict.fromkeys(self._like, self._steps)
        current = {name: self._steps for name, param in self._params.items() if param.requires_grad}
        if not current.keys() <= self._last_trained.keys():
            self._like |= trained(named(self._model))
            self.state = self._init_state(self.state)
        self._last_trained |= current

    def tensors_ever_trained(self) -> Leaves:
        """Return the parameters that may differ between ranks, including those that have been frozen since."""
        return {name: each for name, each in named(self._model).items() if each.requires_grad or name in self._like}

    def keep_local_weights(self) -> None:
        """Save this rank's present weights in checkpoints until the next step, whatever happens to the model."""
        if self._local_weights is None:
            self._local_weights = {name: x.to("cpu", copy=True) for name, x in self._list_weights().items()}

    def restore_local_weights(self) -> None:
        """Undo what has happened to the model since `keep_local_weights`."""
        weights, saved, self._local_weights = self._list_weights(), self._local_weights or {}, None
        for name, weight in saved.items():
            weights[name].copy_(weight)

    def _list_weights(self) -> Leaves:
        tensors = self.tensors_ever_trained() | select_replicated_buffers(self._model)
        return {name: local(tensor).detach() for name, tensor in tensors.items()}

    def state_dict(self, *, gather: bool = True) -> State:
        """Return the pipeline's checkpoint, and beside it one of each rank's weights and optimizer state."""
        replica = {
            "weights": self._local_weights or self._list_weights(),
            "optimizers": [_save_optimizer(optimizer) for optimizer in self._optimizers],
            "companions": {name: each.state_dict() for name, each in self.companions.items()},
            "last_trained": dict(self._last_trained),
        }
        state = make_state(self._steps, {_Replica.name: replica}, shard_of(self._like.values()))
        return {
            "pipeline": super().state_dict(gather=gather),
            "replicas": consolidate(_Replica(), state, self._options["group"], gather=gather),
        }

    def load_state_dict(self, state: State) -> None:
        """Resume from what `state_dict` returned, or from the state of the pipeline alone."""
        if "replicas" not in state:
            super().load_state_dict(state)
            self._steps, self._is_fresh, self._last_trained = self.state.get("step", 0), False, {}
            return
        rank, ranks = position(axes_of(self._options["group"]))
        saved = resumed(_Replica(), state["replicas"], rank, ranks, shard_of(self._like.values()))
        replica, params = saved[_Replica.name], named(self._model)
        if not replica:
            raise PipelineError(
                f"the checkpoint is from fewer ranks and has no weights for rank {rank} of {ranks}; load it into a "
                "handle that has not taken a step, which also reads the first rank's"
            )
        tensors = params | select_replicated_buffers(self._model)
        self._check_replica(replica, tensors)
        super().load_state_dict(state.get("pipeline", {}))
        for optimizer, entries in zip(self._optimizers, replica["optimizers"], strict=True):
            _load_optimizer(optimizer, entries)
        for name, weight in replica["weights"].items():
            local(tensors[name]).detach().copy_(weight)
        for name in self.companions.keys() & replica["companions"].keys():
            self.companions[name].load_state_dict(replica["companions"][name])
        self._like |= {name: param for name, param in params.items() if name in replica["weights"]}
        self._params, self._last_trained = params, dict(replica.get("last_trained", {}))
        self._steps, self._local_weights, self._is_fresh = saved["step"], None, False

    def _check_replica(self, replica: State, tensors: Leaves) -> None:
        for name, weight in replica["weights"].items():
            shape = tuple(local(tensors[name]).shape) if name in tensors else None
            if shape != weight.shape:
                raise PipelineError(
                    f"the checkpoint has {name!r} with shape {tuple(weight.shape)}, and the model has {shape}; load it "
                    "into the model that it was saved from"
                )
        saved = [[len(group["params"]) for group in each["param_groups"]] for each in replica["optimizers"]]
        given = [[len(group["params"]) for group in each.param_groups] for each in self._optimizers]
        if saved != given:
            raise PipelineError(
                f"the checkpoint has optimizers with parameter groups of sizes {saved}, and attach was given {given}; "
                'build them as before, or load only state["pipeline"]'
            )


@dataclass(frozen=True, repr=False)
class _Replica(Pipeline):
    """Gives a rank's weights and optimizer state the layout of a checkpoint. An added rank copies another's."""

    name = "replica"

    @property
    def keepers(self) -> tuple[Stage, ...]:
        return (self,)

    def begin(self, params: Leaves) -> StageStates:
        return ({},)


def _save_optimizer(optimizer: Optimizer) -> dict[str, Any]:
    """Return its state dict with local tensors in place of DTensors, which cannot be sent to another rank."""
    saved = optimizer.state_dict()
    sharded = [(index, key) for index, entries in saved["state"].items() for key, x in entries.items() if is_dtensor(x)]
    return {**saved, "state": optree.tree_map(local, saved["state"]), "sharded": sharded}


def _load_optimizer(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    params: list[Tensor] = [param for group in optimizer.param_groups for param in group["params"]]
    state = {index: dict(entries) for index, entries in saved["state"].items()}
    for index, key in saved["sharded"]:
        state[index][key] = whole(state[index][key].to(params[index].device), params[index])
    optimizer.load_state_dict({key: value for key, value in saved.items() if key != "sharded"} | {"state": state})
