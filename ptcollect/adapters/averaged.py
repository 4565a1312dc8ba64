"""`LocalValues`: a backup of this rank's weights and buffers, which `Attachment.averaged` restores on exit."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn

from ptcollect.adapters.model.fsdp_modules import reshard
from ptcollect.foundation.leaves.buffers import select_persistent_buffers
from ptcollect.foundation.leaves.checksums import compute_checksum
from ptcollect.foundation.leaves.dtensors import is_dtensor, local

_Address: TypeAlias = tuple[torch.device, int]


class LocalValues:
    """Copies of tensors of `model` in host memory."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self.pairs: dict[_Address, tuple[Tensor, Tensor]] = {}
        """Each tensor and this rank's value of it, by device and address."""
        self._modes: dict[nn.Module, bool] = {}
        self._checksums: list[tuple[Tensor, Tensor]] = []
        """The weights and their checksums, if only buffers have been copied."""
        self._shown: dict[_Address, Tensor] = {}
        """The checksums of the tensors at the start of the block, if its edits are to stay."""
        self._editable: set[_Address] = set()
        self._buffers: set[_Address] = set()

    def keep(self, name: str, tensor: Tensor, _: Tensor | None = None) -> None:
        """Back up `tensor` before it is first overwritten; on a mesh it is overwritten once per dim."""
        if (key := _locate(tensor)) not in self.pairs:
            self.pairs[key] = tensor, tensor.to("cpu", copy=True)

    def keep_side_effects(self) -> None:
        """Back up the train/eval modes, and the tensors that may change while the averaged model is evaluated.

        These tensors are the buffers, and the parameters that ``eval()`` may merge, as in LoRA layers.
        """
        self._modes = _read_modes(self._model)
        self._keep_all([*select_persistent_buffers(self._model).values(), *_list_switching_parameters(self._model)])

    def allow_edits(self, params: Mapping[str, Tensor]) -> None:
        """Let what is written into `params` and into the buffers from now on outlast `restore`."""
        self._editable = self._locate_kept(params.values())
        self._buffers = self._locate_kept(select_persistent_buffers(self._model).values())
        if self._editable or self._buffers:
            self._shown = {address: compute_checksum(tensor) for address, (tensor, _) in self.pairs.items()}

    def _locate_kept(self, tensors: Iterable[Tensor]) -> set[_Address]:
        """Return the addresses of those `tensors` that have a backup."""
        addresses = {_locate(tensor) for tensor in tensors if _is_plain(tensor)}
        return addresses & self.pairs.keys()

    def _find_edits(self) -> set[_Address]:
        """Return the tensors that have been written, or only the buffers unless an editable parameter is among them.

        A load or a swap writes the other tensors, such as an EMA, along with those parameters.
        """
        if not self._shown:
            return set()
        reshard(self._model)
        edits = self._find_changed(self._shown)
        if switching := edits.intersection(map(_locate, _list_switching_parameters(self._model))):
            edits -= self._find_moved_by_modes(switching)
        return edits & self._buffers if edits.isdisjoint(self._editable) else edits

    def _find_changed(self, checksums: Mapping[_Address, Tensor]) -> set[_Address]:
        return {key for key, checksum in checksums.items() if compute_checksum(self.pairs[key][0]) != checksum}

    def _find_moved_by_modes(self, addresses: set[_Address]) -> set[_Address]:
        """Return those of `addresses` that a change of mode writes. Switching back leaves a rounding error in them."""
        checksums = {key: compute_checksum(self.pairs[key][0]) for key in addresses}
        modes = _read_modes(self._model)
        _set_modes({module: not mode for module, mode in modes.items()})
        moved = self._find_changed(checksums)
        _set_modes(modes)
        return moved

    def keep_buffers(self) -> None:
        """Back up only the buffers, for the case that no tensor was averaged.

        They are not restored if the weights change in the meantime, for example because a checkpoint is loaded.
        """
        reshard(self._model)
        trained = [param for param in self._model.parameters() if param.requires_grad and _is_plain(param)]
        params = [param for param in trained if param.is_floating_point()] + _list_buffer_owner_parameters(self._model)
        self._checksums = [(param, compute_checksum(param)) for param in params]
        self._keep_all(select_persistent_buffers(self._model).values())

    def _keep_all(self, tensors: Iterable[Tensor]) -> None:
        for tensor in filter(_is_plain, tensors):
            self.keep("", local(tensor).data)  # restoring it must not invalidate a graph that awaits backward

    def make_reader(self) -> Callable[[Any], Any]:
        """Return a function that maps a tensor to the value that `restore` would give it, and all else to itself."""
        edits = self._find_edits()
        backups = {address: value for address, (_, value) in self.pairs.items() if address not in edits}

        def read(value: Any) -> Any:
            has_address = isinstance(value, Tensor) and not value.is_sparse and local(value).numel()
            return backups.get(_locate(value), value) if has_address else value

        return read

    def restore(self) -> None:
        """Restore the backed-up tensors, and also the train/eval mode if switching it changes the weights."""
        if not (self.pairs or self._checksums):
            return
        reshard(self._model)
        if any(int(compute_checksum(param)) != int(checksum) for param, checksum in self._checksums):
            return
        edits = self._find_edits()
        params, modes = _list_switching_parameters(self._model), _read_modes(self._model)
        if params and self._modes and modes != self._modes:
            before = [int(compute_checksum(param)) for param in params]
            _set_modes(self._modes)
            if before == [int(compute_checksum(param)) for param in params]:
                _set_modes(modes)
        for address, (tensor, value) in self.pairs.items():
            if address not in edits:
                tensor.copy_(value)


def _locate(tensor: Tensor) -> _Address:
    return tensor.device, local(tensor).data_ptr()


def _list_switching_modules(model: nn.Module) -> list[nn.Module]:
    """Return the modules that override ``train`` or ``eval``, such as LoRA layers that merge their weights."""
    return [each for each in model.modules() if _overrides(each, "train") or _overrides(each, "eval")]


def _list_switching_parameters(model: nn.Module) -> list[Tensor]:
    params = {id(param): param for module in _list_switching_modules(model) for param in module.parameters()}
    return [param for param in params.values() if _is_plain(param) and param.is_floating_point()]


def _list_buffer_owner_parameters(model: nn.Module) -> list[Tensor]:
    """Return the parameters of modules with buffers, such as BatchNorm.

    Loading a checkpoint into such a module changes its parameters along with its buffers, which reveals the load.
    """
    buffers = set(map(id, select_persistent_buffers(model).values()))
    owners = [each for each in model.modules() if not buffers.isdisjoint(map(id, each.buffers(recurse=False)))]
    switching = set(_list_switching_modules(model))  # a merge changes their weights without a load
    params = [param for each in owners if each not in switching for param in each.parameters(recurse=False)]
    return [param for param in params if _is_plain(param) and param.is_floating_point()]


def _overrides(module: nn.Module, method: str) -> bool:
    function = getattr(type(module), method)
    return not getattr(function, "__module__", "").startswith(("torch.", "transformers.modeling_utils"))


def _is_plain(tensor: Tensor) -> bool:
    if not (type(tensor) in (Tensor, nn.Parameter) or is_dtensor(tensor)):  # a lazy one raises when it is read
        return False
    is_dense = tensor.layout == torch.strided and not (tensor.is_meta or tensor.is_inference() or tensor.is_quantized)
    return is_dense and 0 not in tensor.stride()


def _read_modes(model: nn.Module) -> dict[nn.Module, bool]:
    return {module: module.training for module in model.modules()}


def _set_modes(modes: dict[nn.Module, bool]) -> None:
    for module, mode in modes.items():  # parents come first, and set their children too
        if module.training != mode:
            module.train(mode)
