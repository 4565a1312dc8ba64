"""Runs the documentation's code examples on several ranks and nodes, with frozen and unused parameters."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.optim.optimizer import register_optimizer_step_pre_hook

import ptcollect as pc
from tests.docs import test_front_pages as readme
from tests.docs import test_quickstart as quickstart
from tests.support import ranks
from tests.support.gathering import gather_objects
from tests.support.nodes import launch_as
from tests.support.pages import DOCS, PAGES, ROOT, read_blocks
from tests.support.ranks import on_ranks

STEPS = 3
PROGRAMS = {
    **{f"README, {edit}": program for edit, program in readme.EDITED.items()},
    **{f"quickstart, {edit}": program for edit, program in quickstart.EDITED.items()},
    **{name: (ROOT / "examples" / name).read_text("utf-8") for name in ("custom_loop.py", "custom_stage.py")},
}
GUIDES = [page for page in PAGES if any("init_process_group" in block.text for block in read_blocks(page, "python"))]


class PartlyUsed(nn.Linear):
    """A linear model with a frozen bias, a parameter that no rank uses, and one that only rank 1 uses."""

    def __init__(self, features: int) -> None:
        super().__init__(features, 1)
        self.bias.requires_grad_(False)
        self.unused, self.rare = nn.Parameter(torch.ones(2)), nn.Parameter(torch.full((1,), 5.0))
        self.storages: list[StorageWeakRef] = []
        self.batches: list[tuple[Tensor, Tensor]] = []
        self.has_kept_gradients = False

    def forward(self, inputs: Tensor) -> Tensor:
        self.has_kept_gradients |= not all(storage.expired() for storage in self.storages)
        outputs = super().forward(inputs) + (self.rare if dist.get_rank() == 1 else 0)
        self.batches.append((inputs.double(), outputs.detach().double()))
        return outputs

    def compute_local_gradient(self) -> Tensor:
        """Return the gradients of `weight` and `rare` for the micro-batches of this step, in closed form."""
        inputs, outputs = map(torch.cat, zip(*self.batches, strict=True))
        solution = torch.tensor([1, -2, 3] if self.in_features == 3 else [1] * self.in_features).double()
        errors = 2 * (outputs[:, 0] - inputs @ solution) / len(inputs)
        return torch.cat([errors @ inputs, errors.sum(0, keepdim=True) * (dist.get_rank() == 1)])


def run_program(name: str, model: PartlyUsed) -> None:
    """Train `model` for `STEPS` steps in the existing group, with the DDP option that the README names."""
    (option,) = re.findall(r"DDP needs `(.*?)`", readme.TEXT)
    program = PROGRAMS[name].replace("Parallel(model)", f"Parallel(model, {option})")
    program = re.sub(r"model = .*Linear.*", "model = given_model", program)
    program = re.sub(r"for step in .*", f"for step in range({STEPS}):", program)
    names: dict[str, Any] = {"__name__": "program", "given_model": model, "print": lambda text: None}
    exec(re.sub(r"dist\.\w+_process_group.*", "pass", program), names)
    if "train" in names:
        names["train"](torch.device("cpu"))


@on_ranks(4, name=PROGRAMS)
def test_a_program_averages_with_frozen_and_unused_parameters_on_two_nodes(rank: int, n: int, name: str) -> None:
    torch.manual_seed(0)
    model, steps = PartlyUsed(3 if name.startswith("quickstart") else 16), []

    def record_step(*_: object) -> None:
        assert model.bias.grad is model.unused.grad is None
        steps.append((model.compute_local_gradient(), torch.cat([model.weight.grad[0], model.rare.grad]).double()))
        model.batches.clear()
        model.storages.append(StorageWeakRef(model.weight.grad.untyped_storage()))

    variables = {"GROUP_RANK": str(rank // 2), "LOCAL_WORLD_SIZE": "2"}
    with launch_as(variables), register_optimizer_step_pre_hook(record_step):
        run_program(name, model)
    assert len(steps) == STEPS
    for step in steps:
        local, results = map(torch.stack, zip(*gather_objects(step), strict=True))
        local = local.clamp(-1, 1) if name == "custom_stage.py" else local
        expected = local.mean(0).clamp(-1, 1) if name.endswith("stage") else local.mean(0)
        # Each of two encodings errs by at most 1/127 of the largest element.
        torch.testing.assert_close(results[rank], expected, rtol=0, atol=2 / 127 * local.abs().max().item())
        assert (results == results[0]).all()
    if "grads = " in PROGRAMS[name]:
        assert not model.has_kept_gradients


@on_ranks(2)
def test_the_custom_stages_of_the_guide_accept_missing_gradients(rank: int, n: int) -> None:
    page: dict[str, Any] = {"__name__": __name__, "print": lambda *values: None}
    for block in read_blocks(DOCS / "extending.md", "python"):
        exec(re.sub(r"(?m)^check_pipeline.*", "", block.text), page)  # test_code_blocks.py runs these lines
    params = dict.fromkeys(("used", "unused", "rare"), torch.zeros(2))
    grads = {"used": torch.ones(2), "unused": None, "rare": torch.tensor([4.0, 8.0]) if rank else None}
    for stages, expected in (
        ((pc.average(), pc.stateless(page["center"])), [-1, 1]),
        ((pc.compress(page["e5m2"]()), page["direct_avg"]()), [2, 4]),
        ((page["clamp"](6.0), pc.average()), [2, 3]),
        ((page["transposed"](), pc.average()), [2, 4]),
        ((page["signum"](), pc.average()), [0.5, 0.5]),
    ):
        pipeline = pc.chain(*stages)
        result, _ = pipeline.update(grads, pipeline.init(params), missing="zeros")
        assert result["unused"] is None
        assert result["rare"].tolist() == expected


def shorten_block(page: Path, code: str) -> str:
    """Return `code` without the slow work that leaves the page's `model` alone, and that another test does in full."""
    code = re.sub(r"(?m)^pc\.testing\.check_pipeline\(.*\)$", "", code)  # on virtual ranks, in test_code_blocks.py
    if page.name == "methods.md" and "class Reverser" in code:  # on four ranks, in test_methods.py
        code, loops = re.subn(r"for _ in range\(\d+\):", f"for _ in range({STEPS}):", code)
        assert loops == 1
    return code


def run_guide(rank: int, n: int, page: Path, folder: Path) -> list[float]:
    """Run the Python blocks of a documentation page, and return the final parameters of its `model` variable.

    The code gets the environment variables that torchrun would set on two nodes.
    """
    os.chdir(folder)
    os.environ.update(GROUP_RANK=str(rank // 2), LOCAL_RANK=str(rank % 2), LOCAL_WORLD_SIZE="2")
    names: dict[str, Any] = {"print": lambda *values: None}
    for index, block in enumerate(read_blocks(page, "python")):
        torch.manual_seed(n * index + rank)
        code = shorten_block(page, block.text)
        exec(compile("\n" * block.line + code, str(page), "exec"), names)
        assert dist.get_world_size() == n
    params = [param.full_tensor() if hasattr(param, "full_tensor") else param for param in names["model"].parameters()]
    return nn.utils.parameters_to_vector(params).tolist()


@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.name)
def test_the_code_of_a_guide_leaves_equal_parameters_on_all_ranks(page: Path, tmp_path: Path) -> None:
    replicas = ranks.run(4, run_guide, {"page": page, "folder": tmp_path}, group=False, new=True)
    ranks.discard(4)
    assert replicas == [replicas[0]] * 4
