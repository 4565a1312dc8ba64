"""Compares each Triton kernel with the eager code at its first use on a device.

They are tested in Triton's interpreter only. One that fails or differs on real hardware must not touch gradients.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable
from dataclasses import dataclass, replace
from subprocess import CalledProcessError
from typing import cast

import torch
from torch import Tensor

from ptcollect.foundation.leaves.cuda_graphs import build_capture_error
from ptcollect.foundation.leaves.events import is_capturing
from ptcollect.kernels import gpu
from ptcollect.kernels.hop import Format, Hop
from ptcollect.kernels.hop_layout import VECTOR
from ptcollect.kernels.row import Row

Reference = Callable[[Hop, bool], Tensor | None]
"""Runs a hop eagerly, with or without encoding, and returns its packet."""

Check = tuple[torch.device, gpu.Variant | Format | None]
"""A device, with the variant of a hop, the format of a sum of packets, or None for the start of Triton itself."""

_MAX_TRIES = 8
_BACKOFF = 4  # tries are 1, 4, 16, ... uses apart, because a single step can use a kernel many times
_COMPILER_FIX = "install a C compiler, Python.h, and a torch whose Triton supports this GPU and driver"
_CACHE_FIX = "set TRITON_CACHE_DIR to a writable folder on a local disk, and check that the C compiler runs"
_MEMORY_FIX = "free some memory, for example with a smaller batch"
_MISMATCH_FIX = "please report this, with the GPU and the release of Triton"
# The errors after which CUDA refuses all further work of the process (cudaError in driver_types.h).
_DEVICE_FAULT = re.compile(
    "illegal memory access|illegal instruction|misaligned address|invalid program counter|hardware stack error"
    "|not supported on global/shared address space|device-side assert|unspecified launch failure|launch timed out"
    "|uncorrectable ECC error"
)


@dataclass
class Failure:
    """Why the last try of a check failed, and when the next one is due."""

    problem: str
    fix: str
    is_final: bool
    tries: int = 1
    uses_to_skip: int = 0


verdicts: dict[Check, bool] = {}
"""The final results. A check that may still pass has none."""
failures: dict[Check, Failure] = {}
"""The checks whose last try failed."""
_troubled_devices: set[torch.device] = set()  # on which a try has ever failed
_advised_fixes: set[str] = set()


def passes_check(form: Format, variant: gpu.Variant, device: torch.device, reference: Reference) -> bool:
    """Return whether the Triton kernel `variant` is known to match the eager code bitwise on `device`."""
    verdict = verdicts.get((device, variant))
    if verdict is not None:
        return verdict
    return _check_kernel(form, (device, variant), lambda: _compare(form, variant, device, reference))


def passes_sum_check(form: Format, device: torch.device, reference: Reference) -> bool:
    """Return whether `gpu.sum_packets` is known to match the eager code bitwise on `device`."""
    check = device, gpu.drop_arguments(form) if form.salt else form  # most steps have no seed, and save the copy
    verdict = verdicts.get(check)
    if verdict is not None:
        return verdict
    return _check_kernel(form, check, lambda: _compare_sum(form, device, reference))


def _check_kernel(form: Format, check: Check, compare: Callable[[], bool]) -> bool:
    device = check[0]
    if is_capturing():  # the check waits for the device, which would end the capture
        if device in _troubled_devices:  # a failure may have kept the warm-up from reaching this check
            return False
        reason = "its first use is checked on the host"
        raise build_capture_error("a codec's Triton kernel", reason, "run an eager step before the capture")
    start = device, None
    if device.type in gpu.DEVICE_TYPES and not _try_check(form, start, lambda: _start_triton(device)):
        if start in verdicts:
            verdicts[check] = False
        return False
    return _try_check(form, check, compare)


def _start_triton(device: torch.device) -> bool:
    gpu.launch_trial(device)
    return True


def _try_check(form: Format, check: Check, compare: Callable[[], bool]) -> bool:
    """Run `compare` if a try is due, record the outcome, and return whether the check has passed."""
    if check in verdicts:
        return verdicts[check]
    previous = failures.get(check)
    if previous and previous.uses_to_skip:
        previous.uses_to_skip -= 1
        return False
    try:
        failure = None if compare() else Failure("its result differs from the eager code", _MISMATCH_FIX, is_final=True)
    except Exception as error:  # compilers and drivers raise many kinds
        if _DEVICE_FAULT.search(str(error)):
            raise _build_fault_error(form, check[0]) from error
        failure = _classify_error(error)
    if failure is None:
        failures.pop(check, None)
        verdicts[check] = True
        return True
    if previous:
        failure.tries, failure.uses_to_skip = previous.tries + 1, _BACKOFF**previous.tries - 1
    failures[check] = failure
    _troubled_devices.add(check[0])
    if failure.is_final or failure.tries >= _MAX_TRIES:
        verdicts[check] = False
    if failure.is_final or previous:  # one passing error costs too little for a warning
        _warn_once(form, check[0], failure)
    return False


def _build_fault_error(form: Format, device: torch.device) -> RuntimeError:
    return RuntimeError(
        f"{device} reported a fault during the check of the Triton kernel for {form.kind.name.lower()}, and this "
        "process can no longer use it. Restart with PTCOLLECT_KERNELS=0. If the fault stays, an earlier kernel has "
        f"caused it, which CUDA_LAUNCH_BLOCKING=1 finds; otherwise {_MISMATCH_FIX}"
    )


def _classify_error(error: Exception) -> Failure:
    """Only a compiler's refusal is final. Ranks that fill one cache together can raise errors of any type."""
    problem = f"{type(error).__name__}: {error}"
    was_killed = isinstance(error, CalledProcessError) and error.returncode < 0  # as by the kernel's OOM killer
    if was_killed or re.search(r"MemoryError|out of memory|allocate memory", problem):
        return Failure(problem, _MEMORY_FIX, is_final=False)
    is_from_compiler = isinstance(error, CalledProcessError) or type(error).__module__.startswith("triton.")
    names_compiler = re.search(r"ptxas|PTX|C compiler|PassManager|libcuda", problem)  # Triton also raises plain errors
    if is_from_compiler or (isinstance(error, (AssertionError, RuntimeError)) and names_compiler):
        return Failure(problem, _COMPILER_FIX, is_final=True)
    return Failure(problem, _CACHE_FIX, is_final=False)


def _warn_once(form: Format, device: torch.device, failure: Failure) -> None:
    if failure.fix in _advised_fixes:
        return
    _advised_fixes.add(failure.fix)
    duration = "" if failure.is_final else f" unless one of {_MAX_TRIES - failure.tries} later tries succeeds"
    warnings.warn(
        f"the Triton kernel for {form.kind.name.lower()} failed its check on {device} ({failure.problem}); the slower "
        f"eager code runs instead{duration}, and PTCOLLECT_KERNELS=0 skips the check; {failure.fix}",
        RuntimeWarning,
        stacklevel=1,
    )


def _compare_sum(form: Format, device: torch.device, reference: Reference) -> bool:
    samples = _draw_samples(8 * max(form.block, 512) + 4 * VECTOR)
    packets = [cast("Tensor", reference(Hop(Row.over(row)), True)) for row in samples]
    expected = Row.over(torch.zeros_like(samples[0]))
    reference(Hop(expected, received=packets[0], keep=0.0, out=expected), False)
    expected.read().mul_(0.125)
    for packet in packets[1:]:
        reference(Hop(expected, received=packet, alpha=0.125, out=expected), False)
    total = torch.empty_like(samples[0], device=device)
    gpu.sum_packets(form, torch.cat(packets).to(device), total, 0.125)
    return torch.allclose(expected.read(), total.cpu(), rtol=0, atol=0, equal_nan=True)


def _compare(form: Format, variant: gpu.Variant, device: torch.device, reference: Reference) -> bool:
    """Return whether the Triton kernel matches the eager code on sample data.

    One launch processes two consecutive packets, so that the kernel's packet offsets are checked too.
    """
    width = 4 * max(form.block, 512) + (2 * VECTOR if variant.vectorized else 3)
    samples, size = _draw_samples(2 * width), form.count_bytes(width)
    # The reference runs on the CPU: CUDA divides by a scalar through its reciprocal, which rounds differently.
    eager, fused = (_build_hop(variant, samples, each) for each in (torch.device("cpu"), device))
    fused._packets, fused._gap = 2, -size % 16
    received, expected = torch.zeros(2, 2, size + fused._gap, dtype=torch.uint8, device="cpu")
    for index, window in enumerate((slice(width), slice(width, None))):
        part = slice_hop(eager, window)
        if variant.received:
            received[index, :size] = part.received = cast("Tensor", reference(Hop(Row.over(samples[-1, window])), True))
        if (packet := reference(part, variant.encodes)) is not None:
            expected[index, :size] = packet
    fused.received = received.view(-1).to(device) if variant.received else None
    packets = torch.zeros_like(expected, device=device)
    gpu.run_hop(form, fused, packets.view(-1) if variant.encodes else None)
    pairs = [(a.read(), b.read()) for a, b in ((eager.residual, fused.residual), (eager.out, fused.out)) if a and b]
    pairs.append((expected, packets) if form.bits < 16 else (expected.view(form.dtype), packets.view(form.dtype)))
    return all(torch.allclose(a.float(), b.cpu().float(), rtol=0, atol=0, equal_nan=True) for a, b in pairs)


def slice_hop(hop: Hop, window: slice) -> Hop:
    """Return a copy of the kernel operands `hop`, with the slice `window` applied to each input and output vector."""
    carried, residual, out = (None if row is None else row[window] for row in (hop.carried, hop.residual, hop.out))
    return replace(hop, x=hop.x[window], carried=carried, residual=residual, out=out)


def _draw_samples(numel: int) -> Tensor:
    """Return test vectors that contain runs of ordinary, subnormal, huge, zero, tied, non-finite and spread values."""
    samples = torch.randn(5, numel, generator=torch.Generator("cpu").manual_seed(0), dtype=torch.float32, device="cpu")
    _, tiny, huge, zeros, ties, infinite, nan, spread, _ = samples.split_with_sizes([numel // 8] * 8 + [numel % 8], 1)
    tiny.mul_(1e-39)
    huge.mul_(1e37)
    zeros.zero_()
    ties.mul_(254).round_().div_(2).clamp_(-127, 127)
    infinite[:, 0], nan[:, 0] = torch.inf, torch.nan
    spread[:, ::24].mul_(2 ** torch.linspace(4, 40, spread[:, ::24].shape[1], dtype=torch.float32, device="cpu"))
    samples[0, ::7] = 0  # where a residual waits
    return samples


def _build_hop(variant: gpu.Variant, samples: Tensor, device: torch.device) -> Hop:
    def scatter(index: int, dtype: torch.dtype = torch.float32) -> Row:
        # A row in one tensor is addressed in another way, so every other operand is left whole.
        first_cut = VECTOR if variant.vectorized else 1
        cuts = [] if index % 2 else [first_cut, 700]
        pieces = samples[index].tensor_split(cuts)
        return Row.over(*(piece.to(dtype, copy=True).to(device) for piece in pieces))

    hop = Hop(scatter(0, variant.x or torch.float32), keep=0.5 if variant.x else 0.0, alpha=0.5, unit=3.0)
    hop.divisor = 0.75 if variant.divides else 1.0
    hop.carried = scatter(1) if variant.carried else None
    hop.carried_scale = 2.0
    hop.residual = scatter(2) if variant.residual else None
    hop.adds_residual = variant.adds_residual
    hop._waits = variant.waits
    hop.out = scatter(3, variant.out) if variant.out else None
    return hop
