"""The train.py of the quickstart finds the GPUs and trains with NCCL, and the README's programs run on Triton."""

import re
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from ptcollect.kernels import gpu
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.docs import test_front_pages as readme
from tests.docs.edits import replace_call
from tests.docs.test_quickstart import ATTACH, EDITED, OUTPUT, TRAIN
from tests.gpu.placement import find_gpu
from tests.support.scripts import script


def run_quickstart(rank: int, n: int, path: Path) -> str:
    with mock.patch.object(dist, "init_process_group", wraps=dist.init_process_group) as init:
        output = script(rank, n, path, [])
    init.assert_called_once_with("nccl", device_id=torch.device("cuda", find_gpu(rank)))
    if HAS_COUNTERS:
        assert read_counters()["nccl launches"] >= 100  # the number of steps
    return output


@pytest.mark.parametrize("program", [TRAIN, EDITED["hook and stage"], ATTACH], ids=["loop", "hook and stage", "attach"])
def test_quickstart_output_on_gpus_matches_the_documented_output(program: str, tmp_path: Path) -> None:
    path = tmp_path / "train.py"
    path.write_text(program)
    assert run_on_gpus(2, run_quickstart, backend=None, environment=EAGER, path=path) == [OUTPUT, ""]


def take_two_steps(program: str) -> torch.Tensor:
    """Run a program of the README on this rank's GPU without learning, and return the gradients of its second step."""
    edits = {"range(100)": "range(2)", "lr=0.05": "lr=0.0", "(16, 1)": "(16, 1).cuda()", "(32, 16)": "(32, 16).cuda()"}
    for old, new in edits.items():
        assert old in program
        program = program.replace(old, new)
    names = {"print": lambda text: None}
    exec(re.sub(r"dist\.\w+_process_group.*", "", program), names)
    return torch.cat([param.grad.flatten() for param in names["model"].parameters()])


def run_readme_programs(rank: int, n: int) -> list[list[float]]:
    mean = take_two_steps(replace_call(readme.TRAIN, "")) / n
    dist.all_reduce(mean)
    results = []
    for edit, expected in {"loop": mean, "hook": mean, "stage": mean.clamp(-1, 1)}.items():
        with mock.patch.object(gpu, "launch", wraps=gpu.launch) as launch:
            grads = take_two_steps(readme.EDITED[edit])
        assert launch.called, edit
        torch.testing.assert_close(grads.cpu(), expected.cpu(), rtol=0, atol=0.08)
        results.append(grads.tolist())
    return results


@pytest.mark.parametrize("nodes", [1, 2])
def test_the_readmes_three_programs_average_gradients_with_triton(nodes: int) -> None:
    # A kernel that fails its check warns, which fails the test.
    first, *others = run_on_gpus(2 * nodes, run_readme_programs, nodes=nodes)
    assert all(each == first for each in others)
