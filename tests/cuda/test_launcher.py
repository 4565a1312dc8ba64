"""The launcher's comparison on GPUs: it alternates on NCCL, and times the steps with events."""

import contextlib
import io

import torch
import torch.distributed as dist

from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.launcher.jobs import build_model, draw_batch, start_launcher
from tests.launcher.launches import launch_with, list_lines
from tests.launcher.test_jobs import OWN_STEPS


def list_exact_steps(rank: int, n: int) -> tuple[list[int], str]:
    start_launcher(launch_with("sqrt8", compares=True))
    ddp, twin, exact_steps = torch.nn.parallel.DistributedDataParallel(build_model().cuda()), build_model().cuda(), []
    with contextlib.redirect_stderr(io.StringIO()) as printed:
        for step in range(17):
            for model in (ddp, twin):
                model.zero_grad()
                model(draw_batch(step).cuda()).square().mean().backward()
            mean = twin[0].weight.grad / n
            dist.all_reduce(mean)
            error = (ddp.module[0].weight.grad - mean).cpu().norm() / mean.cpu().norm()
            assert error < 0.03
            if error < 1e-6:
                exact_steps.append(step)
    return exact_steps, printed.getvalue()


def test_the_comparison_alternates_and_reports_on_gpus() -> None:
    (first_steps, output), (second_steps, _) = run_on_gpus(2, list_exact_steps, environment=EAGER)
    assert first_steps == second_steps == OWN_STEPS
    assert list_lines(output)[-1].startswith("ratio ")
