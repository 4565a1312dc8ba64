"""Small samples of weights, taken without waiting for the device.

A *witness* is one of the few parameters that a check watches in place of the whole model, so that its cost does not
grow with the model. A check can therefore miss what happens only to other parameters.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtensors import is_dtensor, local
from ptcollect.foundation.leaves.events import record_event
from ptcollect.foundation.torch_internals import tensor_version
from ptcollect.foundation.torch_internals.accelerator import accelerator

WHOLE_SIZE = 256
"""A `Sample` has all elements of a tensor up to this size, and about as many of a larger one."""

_WITNESSES = 8


def choose_witnesses(params: Iterable[Tensor], count: int) -> list[Tensor]:
    """Choose up to `count` trainable `params` to monitor, evenly spaced and starting from the last parameter."""
    usable = [param for param in params if param.requires_grad and is_samplable(param)]
    stride = max(math.ceil(len(usable) / count), 1)
    return usable[::-stride]


def is_samplable(param: Tensor) -> bool:
    """Return whether this rank holds floating-point elements of `param` in plain memory."""
    is_plain = type(param) in (Tensor, torch.nn.Parameter) or is_dtensor(param)
    return is_plain and param.is_leaf and param.is_floating_point() and not param.is_meta and local(param).numel() > 0


class Sample:
    """A snapshot of a few elements of each of `tensors`, copied to the host asynchronously."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        parts = list(map(_pick_elements, tensors)) or [torch.empty(0, device="cpu")]
        self.sizes = list(map(Tensor.numel, parts))
        device, current = parts[0].device, accelerator.current_accelerator()
        has_streams = current is not None and device.type == current.type
        values = torch.cat([part.to(device, torch.float32, non_blocking=has_streams) for part in parts])
        self._values = values.nan_to_num_(0.0, 0.0, 0.0).to("cpu", non_blocking=has_streams)
        self._copied = record_event(device) if has_streams else None

    @property
    def has_arrived(self) -> bool:
        """Whether `read` would return at once."""
        return self._copied is None or bool(self._copied.query())

    def read(self) -> Tensor:
        """Return the elements as one float32 vector on the CPU."""
        if self._copied is not None and not self._copied.query():
            self._copied.synchronize()
        return self._values


@dataclass
class Course:
    """A history of weight samples, used to count how often the weights have changed."""

    pending: list[Sample] = field(default_factory=list)
    values: list[Tensor] = field(default_factory=list)

    def count_changes(self, sample: Sample) -> int:
        """Add `sample`, and return how often the weights have changed without returning to an earlier value."""
        self.pending.append(sample)
        while self.pending and self.pending[0].has_arrived:
            value = self.pending.pop(0).read()
            distances = [float(torch.dist(value, each)) for each in self.values if each.shape == value.shape]
            if not distances or min(distances) < 0.01 * distances[-1]:  # perturbed and restored, as by SAM
                self.values = [value]
            elif distances[-1]:
                self.values.append(value)
        return len(self.values) - 1


class WeightMarks:
    """Version counters and samples of `params`, used to detect updates.

    An update through ``.data`` is detected only in the few parameters that are sampled.
    """

    def __init__(self, params: Mapping[str, Tensor]) -> None:
        self._params, self._versions = dict(params), {name: tensor_version(param) for name, param in params.items()}
        self._witnesses = choose_witnesses(params.values(), _WITNESSES)
        self._sample = Sample(self._witnesses) if self._witnesses else None

    def have_changed(self, names: Collection[str]) -> bool:
        """Return whether an update to any of the parameters `names` is detected."""
        if any(tensor_version(self._params[name]) != self._versions[name] for name in names):
            return True
        ids = {id(self._params[name]) for name in names}
        if self._sample is None or ids.isdisjoint(map(id, self._witnesses)):
            return False
        parts = [torch.split(sample.read(), sample.sizes) for sample in (self._sample, Sample(self._witnesses))]
        pairs = zip(self._witnesses, *parts, strict=False)
        return any(id(param) in ids and not torch.equal(before, now) for param, before, now in pairs)


def sample_values(params: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a few elements of each of `params`, on the CPU. This waits for the device."""
    sample = Sample([flatten_real(param) for param in params.values()])
    return dict(zip(params, torch.split(sample.read().clone(), sample.sizes), strict=False))


def flatten_real(param: Tensor) -> Tensor:
    """Return the local shard of `param` as a dense, real-valued tensor. Only rare layouts need a copy."""
    data = local(param).detach()
    data = torch.view_as_real(data) if data.is_complex() else data
    return data if data.is_contiguous(memory_format=torch.channels_last) else data.contiguous()


def _pick_elements(tensor: Tensor) -> Tensor:
    data = local(tensor).detach()
    stride = data.numel() // WHOLE_SIZE | 1  # odd, to reach all columns of a matrix
    return data.as_strided((data.numel() // stride,), (stride,))  # in memory order: reshape could copy everything
