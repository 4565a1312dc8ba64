"""The parts "training": the model learns the bytes of this repository's manual, and must reach plain DDP's loss."""

from __future__ import annotations

import functools

import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks import ROOT
from benchmarks.report.contenders import CONTENDERS
from benchmarks.report.measurements import count_launches
from benchmarks.report.ranks import PartError
from benchmarks.report.results import LossCurve
from benchmarks.report.runner import PartRun
from benchmarks.report.verdicts import judge_kernels
from benchmarks.report.workload import SIZES, Training, Workload

TRAINED_CONTENDERS = ("ddp", "sqrt8", "hook_sqrt8")
_SEGMENTS = 10  # the report is rewritten after each, so a run that is too slow still leaves its losses
_MAX_LOSS_GAP = 0.02  # relative to plain DDP's loss


def train_on_text(name: str, run: PartRun) -> None:
    workload = run.results.workload
    contender = CONTENDERS[name]
    steps_per_segment = 1 if workload.is_tiny else 20
    curve = run.results.loss_curves.setdefault(name, LossCurve(_SEGMENTS * steps_per_segment))
    for _ in range(_SEGMENTS):
        losses, curve.launches = run.call(_take_steps, workload, name, steps_per_segment)
        curve.losses += losses
        run.show(f"{run.name}: loss {losses[-1]:.4f} in step {len(curve.losses)}")
    if contender.pipeline is not None:
        run.check("kernels in use", judge_kernels)
    _compare_losses(run)
    has_learned = curve.final_loss < curve.losses[0]
    if not has_learned and not workload.is_tiny:  # in a rehearsal's few steps, the batches decide the loss
        raise PartError(f"The loss went from {curve.losses[0]:.4f} to {curve.final_loss:.4f}.")
    if contender.pipeline is not None and not curve.launches:
        raise PartError("The last steps launched no fused kernel.")


def _compare_losses(run: PartRun) -> None:
    """Compare the finished runs with plain DDP's. They end in any order, so each run calls this."""
    curves = {name: curve for name, curve in run.results.loss_curves.items() if curve.is_complete}
    if "ddp" not in curves:
        return
    expected = curves.pop("ddp").final_loss
    for name, curve in curves.items():
        is_close = abs(curve.final_loss / expected - 1) < _MAX_LOSS_GAP
        if not is_close:
            problem = f"The loss is {curve.final_loss:.4f}; expected {expected:.4f} within {_MAX_LOSS_GAP:.0%}."
            run.results.errors[f"loss of {CONTENDERS[name].title}"] = problem


def _take_steps(workload: Workload, name: str, steps: int, device: torch.device) -> tuple[list[float], dict[str, int]]:
    """Continue the training. Return each step's mean loss over the ranks, and the launches of fused kernels."""
    training = _start_training(workload, name, device)
    step_losses = []
    with count_launches() as launches:
        for _ in range(steps):
            step_losses.append(training.compute_gradients(_draw_passages(training)))
            training.update_weights()
    losses = torch.stack(step_losses).float()
    dist.all_reduce(losses)
    return (losses / dist.get_world_size()).tolist(), dict(launches)


@functools.cache
def _start_training(workload: Workload, name: str, device: torch.device) -> Training:
    return Training(workload, CONTENDERS[name], device)


def _draw_passages(training: Training) -> Tensor:
    """Return passages of the text. They differ by rank and by step, but not by contender."""
    text = _read_text()
    sequences, length = training.workload.batch_shape
    starts = torch.randint(len(text) - length, (sequences, 1), generator=training.generator)
    tokens = text[starts + torch.arange(length + 1)].long()
    vocabulary = SIZES[training.workload.size].vocabulary  # the tiny model has fewer than 256 tokens
    return (tokens % vocabulary).to(training.device)


@functools.cache
def _read_text() -> Tensor:
    pages = [path.read_bytes() for path in sorted((ROOT / "docs").glob("*.md"))]
    return torch.frombuffer(bytearray(b"".join(pages)), dtype=torch.uint8)
