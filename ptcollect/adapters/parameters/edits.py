"""`Edits`: finds the weights that a loop has loaded, reset or merged between two steps.

An outer step would multiply such a change, so the state of an edited parameter starts anew, as after ``reset()``.
Many loops also write their weights as a part of training: they clamp, normalize or decay them, or swap others in and
out again. A few elements of each parameter, sampled around each step, tell the two apart.

A parameter is edited if a state dict has been loaded into it, and has changed it. Other writes are edits if some
parameter has been rewritten by more than training can explain. Then so is each parameter that has *jumped*: most of it
has moved, more than twice as far as between the last two steps. One parameter thus decides for all, so that the ranks
agree although their updates differ. The next round checks that they do.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals import tensor_version

_ELEMENTS = 64  # of each parameter
_LEAST_WINDOW = 8  # steps; Lookahead moves the weights back by half of five steps
_ROUNDING = 1e-6  # of the weights, as when SAM or a schedule-free optimizer undoes a change
_LEAST_EDIT = 0.01  # of the weights; decay by hand is less, also where nothing else moves them
_LEAST_CHANGED, _CHANGED_SHARE = 8, 0.9  # of the sampled elements; a clamp leaves most of them alone
_REPLACEMENT = 0.75  # of the weights, which a reset exceeds, and a step of Lookahead does not


class Edits:
    """The samples of the watched parameters, each in a row, on their device.

    `period` is the number of steps in a round.
    """

    def __init__(self, period: int) -> None:
        self._window = max(period, _LEAST_WINDOW)
        self._params: Leaves = {}
        self._rows: dict[str, Tensor] = {}
        """The samples from the start and the end of the last step, from before a load, and from one and two windows
        ago; the last jump; and whether a parameter is edited."""
        self._version, self._was_written, self._is_in_step = 0, True, False
        self._was_accessed = self._has_loaded = False

    def note_access(self) -> None:
        """Record that the model is about to be loaded or saved; torch.distributed.checkpoint loads into a save."""
        if self._params and not self._was_accessed:
            self._was_accessed, self._rows["before_load"] = True, self._sample()

    def note_load(self) -> None:
        """Record that the loop has loaded a state dict into the model."""
        self._has_loaded = True

    def watch(self, params: Leaves) -> None:
        """Watch `params` from now on. Those that were watched before keep their samples, also under new names."""
        if list(map(id, params.values())) == list(map(id, self._params.values())):
            self._params = params
            return
        positions = {id(param): position for position, param in enumerate(self._params.values())}
        self._adopt_rows(params, self._rows, [positions.get(id(param)) for param in params.values()])

    def restart(self, params: Leaves, saved: State | None = None) -> None:
        """Watch `params` from their present values, or continue from what `describe` has returned."""
        positions = {name: position for position, name in enumerate(saved["names"])} if saved else {}
        self._adopt_rows(params, saved["rows"] if saved else {}, [positions.get(name) for name in params])
        self._is_in_step = False
        self._was_accessed = self._has_loaded = bool(saved and saved["has_loaded"])

    def describe(self) -> State:
        """Return the samples for a checkpoint, so that an edit just before the save is found after the resume."""
        return {"names": list(self._params), "rows": dict(self._rows), "has_loaded": self._has_loaded}

    def _adopt_rows(self, params: Leaves, rows: dict[str, Tensor], positions: list[int | None]) -> None:
        self._params, self._rows = params, {}
        if not params:
            return
        sample = self._sample()
        zeros = torch.zeros_like(sample[:, 0])
        # Nothing is known of a new parameter's updates, so only a load can edit it before its first.
        initial = {"start": sample + torch.inf, "end": sample, "before_load": sample, "recent": sample, "older": sample}
        initial |= {"jump": zeros, "is_edited": zeros.bool()}
        for key, new in initial.items():
            known = [new[at] if old is None else rows[key][old].to(new) for at, old in enumerate(positions)]
            self._rows[key] = torch.stack(known)

    def begin_step(self, step: int) -> list[Tensor]:
        """Return the edited parameters, before the first update of a step.

        The host waits for a device only if it has seen a write, and none before the last step. It sees none through
        ``.data``, so `collect` finds those later.
        """
        if self._is_in_step or not self._params:
            return []
        self._is_in_step, rows, values = True, self._rows, self._pick_elements()
        sample = values.nan_to_num(0.0, 0.0, 0.0)
        is_edited = self._find_loads(sample) if self._has_loaded else torch.zeros_like(rows["is_edited"])
        if step > 1:  # the first clamp of a loop may be as large as a reset
            is_edited |= self._find_rewrites(sample)
        is_edited &= values.isfinite().all(1)  # no state can start from NaN, and a round may repair it
        rows["is_edited"], rows["start"] = rows["is_edited"] | is_edited, sample
        rows["jump"] = _measure(sample - rows["end"]).masked_fill_(is_edited, 0)
        was_written, self._was_written = self._was_written, self._sum_versions() != self._version
        has_loaded, self._has_loaded, self._was_accessed = self._has_loaded, False, False
        is_worth_waiting = has_loaded or (self._was_written and not was_written)
        return self.collect() if sample.is_cpu or is_worth_waiting else []

    def _find_loads(self, sample: Tensor) -> Tensor:
        before = self._rows["before_load"]  # a swap that has been undone is no load
        return _measure(sample - before) > _ROUNDING * _measure(before)

    def _find_rewrites(self, sample: Tensor) -> Tensor:
        rows, end = self._rows, self._rows["end"]
        jump, size = _measure(sample - end), _measure(end)
        changed, nonzero = (sample != end).sum(1), ((sample != 0) | (end != 0)).sum(1)
        has_jumped = (2 * changed > nonzero) & (jump > 2 * rows["jump"]) & (jump > _ROUNDING * size)
        is_rewritten = (changed >= _LEAST_CHANGED) & (changed >= _CHANGED_SHARE * nonzero)
        exceeds_step = jump > 2 * (rows["jump"] + _measure(end - rows["start"]))
        exceeds_window = (jump > 2 * _measure(end - rows["older"])) & (jump > _LEAST_EDIT * size)
        is_unexplained = is_rewritten & exceeds_step & (exceeds_window | (jump > _REPLACEMENT * size))
        return has_jumped & (has_jumped & is_unexplained).any()

    def collect(self) -> list[Tensor]:
        """Return the edited parameters that have not been returned yet. This waits for the device."""
        flags = self._rows["is_edited"].tolist() if self._params else []
        if any(flags):
            self._rows["is_edited"] = torch.zeros_like(self._rows["is_edited"])
        return [param for param, is_edited in zip(self._params.values(), flags, strict=True) if is_edited]

    def end_step(self, step: int) -> None:
        """Sample the weights that the optimizers and the pipeline have left."""
        self._is_in_step = False
        if self._params:
            rows = self._rows
            rows["end"] = rows["before_load"] = self._sample()
            self._version, self._was_accessed = self._sum_versions(), False
            if step % self._window == 0:
                rows["older"], rows["recent"] = rows["recent"], rows["end"]

    @contextmanager
    def ignore_writes(self) -> Iterator[None]:
        """Take what the block writes for no edit. One from before the block is still found."""
        params, before = self._params, self._sample() if self._params else None
        yield
        if before is not None and list(map(id, params.values())) == list(map(id, self._params.values())):
            after = self._sample()
            self._rows |= {key: after - (before - self._rows[key]) for key in ("end", "before_load")}

    def _sum_versions(self) -> int:
        return sum(map(tensor_version, self._params.values()))

    def _sample(self) -> Tensor:
        return self._pick_elements().nan_to_num_(0.0, 0.0, 0.0)

    def _pick_elements(self) -> Tensor:
        tensors = [local(param).detach() for param in self._params.values()]
        device, parts = tensors[0].device, []
        padding = torch.zeros(_ELEMENTS, dtype=torch.float32, device=device)
        for tensor in tensors:
            stride = tensor.numel() // _ELEMENTS | 1  # odd, to reach all columns of a matrix
            count = min(tensor.numel() // stride, _ELEMENTS)
            parts.append(tensor.as_strided((count,), (stride,)).to(device, non_blocking=device.type != "cpu"))
            if count < _ELEMENTS:
                parts.append(padding[count:])
        return torch.cat(parts).float().view(-1, _ELEMENTS)


def _measure(rows: Tensor) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(rows, dim=1)
    return norms
