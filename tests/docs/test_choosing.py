"""The pipelines that the manual and `plan` recommend were benchmarked, and are described correctly."""

import re

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from benchmarks import RESULTS_DIR
from benchmarks.convergence import finetune, further_steps, race
from benchmarks.convergence.different_classes import SQRT4_WITH_FEEDBACK
from benchmarks.pages.names import FROM_SCRATCH
from ptcollect.commands.plan import DEFAULT
from ptcollect.commands.steps_to_loss import steps_to_loss
from tests.commands.test_advice import read_advice, read_choices
from tests.support.pages import DOCS
from tests.support.platforms import needs_torch
from tests.support.ranks import on_ranks

PAGE = (DOCS / "planning.md").read_text(encoding="utf-8")
RANGES = (RESULTS_DIR / "planning.md").read_text(encoding="utf-8")
MOST_JOBS, SCRATCH, TUNING, END = "For most jobs:", "for training from scratch:", "for fine-tuning:", "If your ratio is"


def read_recommended(start, end, page=RANGES):
    texts = re.findall(r"^\|[^|]+\| `['\"]([^`]+)['\"]`", page[page.index(start) : page.index(end)], re.MULTILINE)
    assert texts
    return {pc.parse(text) for text in texts}


def test_generally_recommended_pipelines_are_plan_defaults_and_need_no_extra_training_steps():
    for pipeline in read_recommended(MOST_JOBS, SCRATCH) - {pc.parse("sqrt5")}:
        assert pipeline in map(pc.parse, DEFAULT)
        assert steps_to_loss(pipeline, every=1, ranks=4) == 1


def test_recommended_pipelines_that_need_extra_steps_were_benchmarked():
    assert read_recommended(MOST_JOBS, SCRATCH) <= set(map(pc.parse, ["dense", *further_steps.PIPELINES]))


def test_pipelines_recommended_for_training_from_scratch_were_benchmarked():
    measured = {eval(call, vars(pc) | vars(pc.recipes)) for call in FROM_SCRATCH}
    measured |= {pc.parse(contender.pipeline) for contender in race.CONTENDERS.values() if contender.pipeline}
    assert read_recommended(SCRATCH, TUNING) <= measured


def test_pipelines_recommended_for_fine_tuning_were_benchmarked():
    texts = [finetune.PIPELINES.get(hook) for hook in finetune.COMPARED]
    recommended = read_recommended(TUNING, END)
    assert recommended <= {pc.parse(text) for text in texts if text}


def test_the_manual_lists_the_local_steps_that_plan_advises():
    advised = read_recommended(SCRATCH, END) - {pc.parse("sqrt5")}
    assert read_recommended("| Text to paste |", "### How the advice is chosen", PAGE) == advised


def train_with_muon(rank, wrapper, pipeline):
    """Return the change of a matrix in 20 steps, on inputs whose columns differ in scale."""
    torch.manual_seed(0)
    model = layer = torch.nn.Linear(32, 32, bias=False)
    start = layer.weight.detach().clone()
    if wrapper == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(layer)
    else:
        fully_shard(layer, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard")))
    optimizer = torch.optim.Muon(model.parameters(), 0.001, ns_steps=3)
    if pipeline is not None:
        pc.attach(pipeline, model, optimizer)
    torch.manual_seed(1 + rank)
    for _ in range(20):
        optimizer.zero_grad()
        model(torch.randn(16, 32) * torch.logspace(-1, 0, 32)).square().mean().backward()
        optimizer.step()
    return (layer.weight if wrapper == "ddp" else layer.weight.full_tensor()).detach() - start


@needs_torch("2.9", "torch's Muon")
@on_ranks(4, wrapper=["ddp", "hsdp"])
def test_error_feedback_brings_muon_closer_to_the_uncompressed_run(rank, n, wrapper):
    stock, plain, with_feedback = (
        train_with_muon(rank, wrapper, each) for each in (None, "sqrt4", SQRT4_WITH_FEEDBACK)
    )
    assert (with_feedback - stock).norm() < 0.7 * (plain - stock).norm()


@pytest.fixture
def short_table(monkeypatch):
    """Skip the rows that the advice does not need."""
    monkeypatch.setattr("ptcollect.commands.plan._list_default_names", lambda *_: ("dense",))


def list_ratios():
    """Yield a ratio near each end of each row, with the row's pipeline and whether it is for fine-tuning."""
    for row in re.finditer(r"^\| (?:Below|([\d.]+) to) ([\d.]+) \| `.([^`]+).`", RANGES, re.MULTILINE):
        is_tuning = row.start() > RANGES.index(TUNING)
        for ratio in (1.15 * float(row[1] or 0.01), float(row[2]) / 1.15):
            yield pytest.param(8, ratio, row[3], is_tuning, id=f"{ratio:.3g}-{is_tuning}")


ONE_NODE = [(2, 6, "sqrt5", False), (2, 10, "torchrun", False), (8, 92, "torchrun", True), (8, 900, "torchrun", False)]


@pytest.mark.parametrize(("nodes", "ratio", "text", "is_tuning"), [*list_ratios(), *ONE_NODE])
@pytest.mark.usefixtures("short_table")
def test_cpu_recommendations_match_the_plan_command(nodes, ratio, text, is_tuning):
    rate = 2 * (nodes - 1) / nodes * 100e6 / (2 * ratio)
    choices = read_choices(read_advice(f"--params 25M --world {nodes} --bandwidth {rate}B/s --latency 0s --compute 2s"))
    _, _, code = choices[-1 if is_tuning else 0]
    assert text in (code or "dense")
