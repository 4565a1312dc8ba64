"""The loops of docs/training.md, run on two ranks, match single-process training on the combined data."""

from __future__ import annotations

import copy
import functools
import io
import re
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn

import ptcollect as pc
from tests.support.gathering import gather_objects
from tests.support.ranks import on_ranks

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "training.md"
SIZES = ("(5, 2, 9)", "(4,)")  # micro-batch sizes on rank 0 (as on the page) and on rank 1

Batch = tuple[Tensor, Tensor]


@functools.cache
def blocks(kind: str = "python") -> dict[str, list[str]]:
    """Return the page's code blocks by heading, without the line that creates the process group."""
    parts = re.split(r"^##? (.*)\n\n", PAGE.read_text(encoding="utf-8"), flags=re.MULTILINE)[1:]
    found = {}
    for title, body in zip(parts[::2], parts[1::2], strict=True):
        codes = re.findall(rf"^```{kind}\n(.*?)^```$", body, flags=re.MULTILINE | re.DOTALL)
        found[title] = [re.sub(r"^dist\.\w+_process_group\(.*\n", "", code, flags=re.MULTILINE) for code in codes]
    return found


def run(title: str, namespace: dict[str, Any]) -> None:
    code = "\n".join(blocks()[title])
    assert code, title
    exec(compile(code.replace(SIZES[0], SIZES[dist.get_rank()]), str(PAGE), "exec"), namespace)


def run_setup(rank: int, *, attached: bool = False) -> tuple[dict[str, Any], nn.Module, torch.optim.Optimizer]:
    """Run the page's setup, seed by rank, and return the namespace, a float64 reference model and its optimizer."""
    namespace: dict[str, Any] = {}
    run("Training loops", namespace)
    if not attached:
        namespace["handle"].remove()
    torch.manual_seed(1 + rank)
    reference = copy.deepcopy(namespace["model"]).double()
    return namespace, reference, torch.optim.SGD(reference.parameters(), lr=0.1)


def step_reference(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Sequence[Batch]) -> None:
    inputs, targets = (torch.cat(parts) for parts in zip(*batches, strict=True))
    optimizer.zero_grad()
    F.cross_entropy(model(inputs.double()), targets).backward()
    optimizer.step()


def assert_parameters_close(model: nn.Module, alone: nn.Module) -> None:
    for p, q in zip(model.parameters(), alone.parameters(), strict=True):
        torch.testing.assert_close(p.double(), q, rtol=0, atol=1e-6)


@on_ranks(2)
def test_gradient_accumulation_matches_one_process_and_sends_once(rank: int, n: int):
    page, reference, optimizer = run_setup(rank, attached=True)
    run("Gradient accumulation", page)
    step_reference(reference, optimizer, [batch for batches in gather_objects(page["batches"]) for batch in batches])
    assert_parameters_close(page["model"], reference)
    assert page["handle"].metrics()["bytes"] == 4 * (8 * 4 + 4), "only the last pass sends"


@on_ranks(2)
def test_the_metrics_example_reduces_and_gathers_across_ranks(rank: int, n: int):
    page = {"pc": pc, "loss": torch.tensor(1.0 + 2 * rank), "inputs": torch.ones(2 + rank)}
    run("Metrics", page)
    assert repr([page["logs"], page["samples"], page["worst_loss"]]) == "[{'loss': 2.0, 'batch_size': 2.5}, 5, 3.0]"
    assert page["losses"].tolist() == [1.0, 3.0]


@on_ranks(2)
def test_token_weighting_of_uneven_batches_matches_one_process(rank: int, n: int):
    page, reference, optimizer = run_setup(rank)
    with pc.traffic() as traffic:
        run("Weighting by tokens", page)
    batches_by_rank = gather_objects(page["micro_batches"])
    assert [len(batches) for batches in batches_by_rank] == [3, 1]
    for _ in ("scaled loss", "weight"):
        step_reference(reference, optimizer, [batch for batches in batches_by_rank for batch in batches])
    assert_parameters_close(page["model"], reference)
    token_count_bytes = pc.simulate(pc.all_reduce(op="sum"), [1] * n).bytes[rank]
    assert traffic.bytes - token_count_bytes == 2 * 4 * (8 * 4 + 4), "one call in each step"


@on_ranks(2)
def test_training_matches_one_process_when_a_rank_runs_out_of_data(rank: int, n: int):
    page, reference, optimizer = run_setup(rank)
    run("Weighting by tokens", page)
    reference.load_state_dict(page["model"].state_dict())
    run("Ranks that run out of data", page)
    batches_by_rank = gather_objects(page["micro_batches"])
    for step in range(3):
        step_reference(reference, optimizer, [batches[step] for batches in batches_by_rank if step < len(batches)])
    assert_parameters_close(page["model"], reference)


@on_ranks(2)
def test_the_overlap_and_sync_params_examples_synchronize_the_ranks(rank: int, n: int):
    page, _, _ = run_setup(rank)
    run("Weighting by tokens", page)
    for p in page["model"].parameters():
        p.grad = torch.full_like(p, 1.0 + 2 * rank)
    page["model"].rare = nn.Parameter(torch.zeros(1))
    page["model"].rare.grad = torch.tensor([4.0]) if rank else None
    run("Overlapping communication", page)
    assert all(bool((grad == 2).all()) for grad in page["grads"].values())
    with torch.no_grad():
        page["model"].weight += rank
    run("Parameters and buffers", page)
    replicas = gather_objects(page["model"].weight.detach())
    assert torch.equal(replicas[0], replicas[1])


@on_ranks(2)
def test_sigterm_on_one_rank_checkpoints_all_ranks_after_the_current_step(rank: int, n: int):
    page, reference, optimizer = run_setup(rank)
    batches = [(torch.randn(4, 8), torch.randint(4, (4,))) for _ in range(3)]

    def load_batches():
        yield batches[0]
        if rank == 1:
            signal.raise_signal(signal.SIGTERM)
        yield from batches[1:]

    file, save = io.BytesIO(), torch.save
    with patch("torch.save", lambda value, to, **options: save(value, file if isinstance(to, str) else to, **options)):
        run("Saving on SIGTERM", page | {"batches": load_batches()})
    checkpoint = torch.load(io.BytesIO(gather_objects(file.getvalue())[0]))
    page["sync"] = pc.attach("recipes.diloco(4)", page["model"], page["optimizer"])
    for name, state in checkpoint.items():
        page[name].load_state_dict(state)
    for batch in batches[:2]:
        step_reference(reference, optimizer, [batch])
    assert_parameters_close(page["model"], reference)
    page["sync"].finish()


def test_the_residual_of_a_zero_weight_rank_is_still_sent():
    pipeline = pc.chain(pc.error_feedback(), pc.compress(pc.codecs.topk(0.5)), pc.all_gather_avg())
    first = pc.simulate(pipeline, [torch.tensor([3.0, 1.0]), torch.tensor([0.0, 0.0])], weights=[1, 1])
    second = pc.simulate(
        pipeline, [torch.tensor([7.0, 7.0]), torch.tensor([0.0, 0.0])], first.states, weights=[0, 1], missing="zeros"
    )
    assert [tree.tolist() for tree in first.trees] == [[1.5, 0.0]] * 2
    assert [tree.tolist() for tree in second.trees] == [[0.0, 0.5]] * 2
