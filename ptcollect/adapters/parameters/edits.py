"""`Edits`: finds the weights that a loop has loaded, reset or merged between two steps.

An outer step would multiply such a change, so the state of an edited parameter starts anew, as after ``reset()``.
Many loops also write their weights as a part of training: they clamp, normalize or decay them, or swap others in and
out again. A few elements of each parameter, sampled around each step, tell the two apart.

A parameter is edited if a loaded state dict has changed it. Other writes are edits if they have *replaced* some
matrix: set it to zero, or given many of its elements the other sign, which no clamp, norm, mask or decay does. Then
each parameter is edited that has *jumped*: most of it has moved, more than twice as far as between the last two steps.
One parameter thus decides for all, so that the ranks agree although their updates differ. The next round checks that.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals import tensor_version

_ELEMENTS = 64  # of each parameter
_ROUNDING = 1e-6  # of the weights, as when SAM or a schedule-free optimizer undoes a change
_LEAST_CHANGED, _CHANGED_SHARE = 8, 0.9  # of the sampled elements; a clamp leaves most of them alone
_FLIPPED_SHARE = 0.3  # of the signs; new random values change half of them
_REPLACEMENT = 0.75  # of the weights, which a reset exceeds


class Edits:
    """The samples of the watched parameters, each in a row, on their device."""

    def __init__(self) -> None:
        self._params: Leaves = {}
        self._rows: dict[str, Tensor] = {}
        """The samples from the start and the end of the last step, and from before a load; the last jump; and whether
        a parameter is edited."""
        self._is_matrix = torch.zeros(0, dtype=torch.bool, device="cpu")
        self._version, self._was_written, self._is_in_step = 0, True, False
        self._was_accessed = False
        self.loaded: set[int] = set()
        """The ids of the parameters that a load has given new values since the last step."""
        self._unloaded: dict[int, Tensor] = {}
        """Their samples from just before the first load, by id."""

    def note_access(self) -> None:
        """Record that the model is about to be loaded or saved; torch.distributed.checkpoint loads into a save."""
        if self._params and not self._was_accessed:
            self._was_accessed, self._rows["before_load"] = True, self._sample()

    @contextmanager
    def follow_load(self, params: Collection[Tensor]) -> Iterator[None]:
        """Surround the loading of a state dict into `params`."""
        watched = set(map(id, self._params.values()))
        params = [param for param in params if id(param) in watched]
        before = {id(param): _sample([param]) for param in params}
        yield
        self.note_load(params)
        for param in params:
            # A swap ends by loading the values that its first load has replaced.
            if id(param) in self._unloaded and not _differs(_sample([param]), self._unloaded[id(param)]):
                self.loaded.discard(id(param))
            elif _differs(_sample([param]), before[id(param)]):
                self._unloaded.setdefault(id(param), before[id(param)])

    def note_load(self, params: Collection[Tensor]) -> None:
        """Record which of the watched `params` a load has left with new values."""
        rows = {id(param): row for row, param in enumerate(self._params.values())}
        for param in params:
            self.loaded.discard(id(param))
            if self._is_new(_sample([param]), [rows[id(param)]]):
                self.loaded.add(id(param))

    def note_finish(self) -> None:
        """Compare a later load with the present weights, which include any clamp after the last step."""
        if not self.loaded:
            self._was_accessed = False
            self.note_access()

    def list_watched(self) -> list[Tensor]:
        """Return the watched parameters."""
        return list(self._params.values())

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
        self.loaded = {id(params[name]) for name in saved["loaded"] if name in params} if saved else set()
        self._was_accessed, self._unloaded = bool(self.loaded), {}

    def describe(self) -> State:
        """Return the samples for a checkpoint, so that an edit just before the save is found after the resume."""
        loaded = [name for name, param in self._params.items() if id(param) in self.loaded]
        return {"names": list(self._params), "rows": dict(self._rows), "loaded": loaded}

    def _adopt_rows(self, params: Leaves, rows: dict[str, Tensor], positions: list[int | None]) -> None:
        self._params, self._rows = params, {}
        if not params:
            return
        sample = self._sample()
        zeros = torch.zeros_like(sample[:, 0])
        is_matrix = torch.tensor([param.dim() > 1 for param in params.values()], device="cpu")
        self._is_matrix = is_matrix.to(sample.device, non_blocking=True)
        # Nothing is known of a new parameter's updates, so only a load can edit it before its first.
        initial = {"start": sample + torch.inf, "end": sample, "before_load": sample}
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
        self._is_in_step, rows, values = True, self._rows, _pick_elements(self._params.values())
        sample = values.nan_to_num(0.0, 0.0, 0.0)
        was_written, self._was_written = self._was_written, self._sum_versions() != self._version
        may_wait = sample.is_cpu or bool(self.loaded) or (self._was_written and not was_written)
        is_edited = self._find_rewrites(sample, may_wait=may_wait) & (step > 1)  # a first projection may replace all
        if self.loaded:
            is_edited |= self._find_loads(sample)
        is_edited &= values.isfinite().all(1)  # no state can start from NaN, and a round may repair it
        rows["is_edited"], rows["start"] = rows["is_edited"] | is_edited, sample
        rows["jump"] = _measure(sample - rows["end"]).masked_fill_(is_edited, 0)
        self.loaded, self._unloaded, self._was_accessed = set(), {}, False
        return self.collect() if may_wait else []

    def _is_new(self, sample: Tensor, rows: list[int] | slice) -> Tensor:
        # A swap that has been undone returns to the weights of the last step, or of the first access.
        return _differs(sample, self._rows["end"][rows]) & _differs(sample, self._rows["before_load"][rows])

    def _find_loads(self, sample: Tensor) -> Tensor:
        end = self._rows["end"]
        is_loaded = torch.tensor([id(param) in self.loaded for param in self._params.values()], device=sample.device)
        is_new = is_loaded & self._is_new(sample, slice(None))
        is_rewritten = (sample != end).sum(1) >= _CHANGED_SHARE * ((sample != 0) | (end != 0)).sum(1)
        return is_new & (is_new & is_rewritten).any()

    def _find_rewrites(self, sample: Tensor, *, may_wait: bool) -> Tensor:
        rows, end = self._rows, self._rows["end"]
        jump, known = _measure(sample - end), (end != 0).sum(1)
        is_large = (jump > _REPLACEMENT * _measure(end)) & (jump > 2 * (rows["jump"] + _measure(end - rows["start"])))
        is_flipped = (sample * end < 0).sum(1) >= _FLIPPED_SHARE * known
        is_flipped &= _measure(sample.abs() - end.abs()) > _FLIPPED_SHARE * _measure(end)  # QR flips whole columns
        is_zeroed = known.bool() & ~sample.any(1)
        if may_wait:  # the sample may have missed all that a mask has left
            for row in is_zeroed.nonzero().flatten().tolist():
                is_zeroed[row] = not local(self.list_watched()[row]).any()
        # A bias starts at zero, so noise may flip it, and a mask may empty it.
        is_replaced = self._is_matrix & is_large & (known >= _LEAST_CHANGED) & (is_flipped | is_zeroed)
        has_moved = 2 * ((sample != end) & (sample != 0)).sum(1) > (sample != 0).sum(1)  # a mask only writes zeros
        has_jumped = (has_moved | is_zeroed) & (jump > 2 * rows["jump"]) & _differs(sample, end)
        return has_jumped & is_replaced.any()

    def collect(self) -> list[Tensor]:
        """Return the edited parameters that have not been returned yet. This waits for the device."""
        flags = self._rows["is_edited"].tolist() if self._params else []
        if any(flags):
            self._rows["is_edited"] = torch.zeros_like(self._rows["is_edited"])
        return [param for param, is_edited in zip(self._params.values(), flags, strict=True) if is_edited]

    def end_step(self) -> None:
        """Sample the weights that the optimizers and the pipeline have left."""
        self._is_in_step = False
        if self._params:
            self._rows["end"] = self._rows["before_load"] = self._sample()
            self._version, self._was_accessed = self._sum_versions(), False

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
        return _sample(self._params.values())


def _sample(params: Iterable[Tensor]) -> Tensor:
    return _pick_elements(params).nan_to_num_(0.0, 0.0, 0.0)


@torch.no_grad()
def _pick_elements(params: Iterable[Tensor]) -> Tensor:
    tensors = list(map(local, params))
    device, parts = tensors[0].device, []
    padding = torch.zeros(_ELEMENTS, dtype=torch.float32, device=device)
    paddings: dict[int, Tensor] = {}
    for tensor in tensors:
        stride = (size := tensor.numel()) // _ELEMENTS | 1  # odd, to reach all columns of a matrix
        count = min(size // stride, _ELEMENTS)
        part = tensor.as_strided((count,), (stride,))
        parts.append(part if part.device == device else part.to(device, non_blocking=device.type != "cpu"))
        if count < _ELEMENTS:
            if count not in paddings:  # a model has few sizes
                paddings[count] = padding[count:]
            parts.append(paddings[count])
    return torch.cat(parts).float().view(-1, _ELEMENTS)


def _differs(rows: Tensor, others: Tensor) -> Tensor:
    return _measure(rows.to(others.device) - others) > _ROUNDING * _measure(others)


def _measure(rows: Tensor) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(rows, dim=1)
    return norms
