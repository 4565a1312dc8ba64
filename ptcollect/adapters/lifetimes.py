"""Frees the models of earlier trials. A model and its handle form a cycle, which only a garbage collection breaks.

With ten million Python objects, a collection takes about 0.45 s of CPU time. So the first model costs none, and each
later one at most two. ``gc.freeze()`` before the first trial exempts the objects that exist by then, such as a data
set.
"""

from __future__ import annotations

import gc
from weakref import WeakKeyDictionary, WeakValueDictionary

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import UninitializedParameter

from ptcollect.foundation.torch_internals import count_autograd_nodes

_MIN_PARAMETERS = 1 << 24  # of a removed model that is worth a collection
_CONTAINERS = (nn.ParameterList, nn.ParameterDict, nn.ModuleList, nn.ModuleDict)


class EarlierModels:
    """The models that have been attached in this process and are still alive; large ones also after ``remove()``."""

    def __init__(self) -> None:
        self._models: WeakValueDictionary[int, nn.Module] = WeakValueDictionary()
        self._ever_attached: WeakValueDictionary[int, nn.Module] = WeakValueDictionary()
        self._nodes_at_attach: int | None = None
        """Autograd's node count after the last `attach`, if that left other models alive and none has trained since."""
        self._containers: WeakKeyDictionary[nn.Module, int] = WeakKeyDictionary()
        """The mere containers of parameters that belong to the current trial, with the node count at their `attach`."""

    def collect_before_attach(self, model: nn.Module) -> None:
        """Collect garbage if another model is alive. Calls for the submodules of one model share one collection.

        A forward pass since the last call marks a new trial, even if it ran out of memory before the first step.
        """
        self._forget_finished_containers(model)
        if self._is_new_beside_others(model) and self._nodes_at_attach != count_autograd_nodes():
            self._collect_garbage()

    def add(self, model: nn.Module) -> bool:
        """Record that `model` is attached, and return whether `collect_in_first_step` should be called."""
        may_follow_trial, module = self._is_new_beside_others(model), _unwrap_ddp(model)
        self._models[id(module)] = self._ever_attached[id(module)] = module
        if all(type(each) in _CONTAINERS for each in module.modules()):
            self._containers[module] = count_autograd_nodes()
        if may_follow_trial:
            self._nodes_at_attach = count_autograd_nodes()
        return may_follow_trial

    def forget_if_small(self, model: nn.Module) -> None:
        """Leave a small `model` to Python's own collections. A loop of short rounds would spend its time in ours."""
        sizes = [param.numel() for param in model.parameters() if not isinstance(param, UninitializedParameter)]
        if sum(sizes) < _MIN_PARAMETERS:
            self.forget(model)

    def forget(self, model: nn.Module) -> None:
        """Collect no garbage for the sake of `model`."""
        self._models.pop(id(_unwrap_ddp(model)), None)

    def collect_in_first_step(self) -> None:
        """Collect once more: during ``handle = attach(...)``, that variable still held the previous trial."""
        is_due, self._nodes_at_attach = self._nodes_at_attach is not None, None
        if is_due and len(self._models) > 1:
            self._collect_garbage()

    def _collect_garbage(self) -> None:
        spared = list(self._containers)  # the program may have kept only their parameters
        gc.collect()
        del spared

    def _forget_finished_containers(self, model: nn.Module) -> None:
        """Forget the containers that a forward pass has followed, and those whose parameters `model` takes over."""
        for container, nodes in list(self._containers.items()):
            is_taken_over = not set(map(id, container.parameters())).isdisjoint(map(id, model.parameters()))
            if is_taken_over or nodes != count_autograd_nodes():
                del self._containers[container]

    def _is_new_beside_others(self, model: nn.Module) -> bool:
        """Return whether `model` may begin a new trial. One that is attached again does not."""
        return len(self._models) > 0 and id(_unwrap_ddp(model)) not in self._ever_attached


def _unwrap_ddp(model: nn.Module) -> nn.Module:
    """Return the module inside DDP, which a trainer's own cycles can keep alive after the wrapper is freed."""
    return model.module if isinstance(model, DistributedDataParallel) else model


earlier_models = EarlierModels()
