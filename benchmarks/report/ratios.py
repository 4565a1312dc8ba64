"""The report's main figures, each as a ratio to what a user would otherwise run."""

from __future__ import annotations

from statistics import median

from benchmarks.report.contenders import CONTENDERS, HOOKS_BY_PRECISION, SQRT_CODECS
from benchmarks.report.results import BITSANDBYTES, COMPILED_INT8, COPY, UNSYNCHRONIZED, Results
from ptcollect import codecs

Ratios = dict[str, float]
"""Each ratio by its title."""


def compute_ratios(results: Results) -> dict[str, Ratios]:
    """Return the ratios that the results so far allow, under a title that says what they divide."""
    hook = HOOKS_BY_PRECISION[results.workload.precision]
    hook_title = CONTENDERS[hook].title
    size = format_size(results.workload.vector_bytes)
    groups = {
        f"Host time added to a step, over what {hook_title} adds": _compare_host_time(results, hook),
        f"Bytes moved per second on {size}, over a device copy": _compare_with_copy(results),
        f"Time on {size}, over bitsandbytes' of that width": _compare_with_bitsandbytes(results),
        f"Time on {size}, over a compiled plain int8's": _compare_quantizers(results, "sqrt8", COMPILED_INT8),
        f"Transfer behind a rate limit, over {hook_title}'s (2 ranks on one GPU)": _compare_transfers(results, hook),
        "Peak memory, over plain DDP's": _compare_memory(results),
        "Final loss, over plain DDP's": _compare_losses(results),
    }
    return {title: ratios for title, ratios in groups.items() if ratios}


def format_size(size: int) -> str:
    for unit, shift in (("GiB", 30), ("MiB", 20)):
        if size >= 1 << shift:
            return f"{size >> shift} {unit}"
    return f"{size >> 10} KiB"


def list_added_seconds(results: Results, name: str) -> list[float]:
    """Return how much longer the host took for `name` than without synchronization, in each round of turns."""
    pairs = zip(results.host_seconds[name], results.host_seconds[UNSYNCHRONIZED], strict=True)
    return [ours - unsynchronized for ours, unsynchronized in pairs]


def _compare_host_time(results: Results, hook: str) -> Ratios:
    if not results.host_seconds:
        return {}
    hook_seconds = median(list_added_seconds(results, hook))
    if hook_seconds <= 0:  # noise hides the hook's time, so a ratio would mean nothing
        return {}
    return {"sqrt8": median(list_added_seconds(results, "sqrt8")) / hook_seconds}


def _compare_with_copy(results: Results) -> Ratios:
    size = results.workload.vector_bytes
    rates = {name: timings[size].rate for name, timings in results.kernels.items() if size in timings}
    if COPY not in rates:
        return {}
    names = [f"{codec} {operation}" for codec in SQRT_CODECS for operation in ("encode", "decode")]
    return {name: rates[name] / rates[COPY] for name in names if name in rates}


def _compare_with_bitsandbytes(results: Results) -> Ratios:
    ratios = {}
    for name in SQRT_CODECS:
        bits = codecs.by_name(name).fused_format.bits
        if bits in BITSANDBYTES:
            ratios |= _compare_quantizers(results, name, BITSANDBYTES[bits])
    return ratios


def _compare_quantizers(results: Results, name: str, peer: str) -> Ratios:
    if name not in results.quantizers or peer not in results.quantizers:
        return {}
    ours = results.quantizers[name]
    theirs = results.quantizers[peer]
    return {
        f"{name} encode": ours.encode_seconds / theirs.encode_seconds,
        f"{name} decode": ours.decode_seconds / theirs.decode_seconds,
    }


def _compare_transfers(results: Results, hook: str) -> Ratios:
    return _divide_by(hook, {name: median(seconds) for name, seconds in results.transfer_seconds.items()})


def _compare_memory(results: Results) -> Ratios:
    if results.layout.device_type != "cuda":
        return {}
    return _divide_by("ddp", {name: steps.allocated_bytes for name, steps in results.comparisons[0].steps.items()})


def _compare_losses(results: Results) -> Ratios:
    losses = {name: curve.final_loss for name, curve in results.loss_curves.items() if curve.is_complete}
    return _divide_by("ddp", losses)


def _divide_by(baseline: str, figures: dict[str, float]) -> Ratios:
    if baseline not in figures:
        return {}
    return {name: figure / figures[baseline] for name, figure in figures.items() if name != baseline}
