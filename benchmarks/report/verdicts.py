"""Judges what the ranks have computed, for the parts that check values on NCCL. All ranks call these."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks.report.results import Verdict
from ptcollect.kernels import gpu, self_check
from ptcollect.measure.gather import gather_json


def judge_tensors(got: Sequence[Tensor], expected: Sequence[Tensor], bound: float, device: torch.device) -> Verdict:
    """Pass if `got` is the same on all ranks, and its relative error is below `bound`."""
    result = torch.cat([tensor.flatten().double() for tensor in got])
    reference = torch.cat([tensor.flatten().double() for tensor in expected])
    error = ((result - reference).norm() / reference.norm()).nan_to_num(torch.inf, torch.inf)
    first_result = result.clone()
    dist.broadcast(first_result, 0)
    outcomes = gather_json([float(error), torch.equal(first_result, result)], device)
    worst_error = max(error for error, _ in outcomes)
    if worst_error >= bound:
        return Verdict(False, f"The relative error is {worst_error:.2g}; expected less than {bound:g}.", worst_error)
    if not all(is_equal for _, is_equal in outcomes):
        return Verdict(False, "The results differ between the ranks.", worst_error)
    return Verdict(True, error=worst_error)


def judge_kernels(device: torch.device) -> Verdict:
    """Pass if Triton kernels have run on every rank, and the eager code has replaced none."""
    problems = [failure.problem for failure in self_check.failures.values()]
    if gpu.is_available(device) and not any(self_check.verdicts.values()):
        problems.append("none has run")
    all_problems = {problem for of_rank in gather_json(problems, device) for problem in of_rank}
    if all_problems:
        return Verdict(False, f"The Triton kernels are not in use: {'; '.join(sorted(all_problems))}")
    return Verdict(True)
