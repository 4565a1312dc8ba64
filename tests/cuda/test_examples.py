"""The examples that use GPUs. `examples/finetune.py` gets a tiny model."""

import contextlib
import io
import logging
import os
import re
import warnings
from unittest import mock

import pytest
import torch
import torch.nn.functional as F

from benchmarks.harness.tiny_model import write_model, write_text
from tests.cuda.process_groups import EAGER, FRAMEWORK_NODES, keep_driver_unstarted, run_on_gpus
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.examples.test_training_loops import REFERENCES, read_losses
from tests.support.scripts import EXAMPLES, script

with keep_driver_unstarted():
    pytest.importorskip("accelerate")
    pytest.importorskip("transformers", "5")
    from transformers import AutoTokenizer, GPT2LMHeadModel, Trainer  # noqa: F401  (once for all ranks)

TINY = "text.txt --model model --length 8 --batch-size 2 --lr 1e-2 --steps 6 --fp16"


def run_training_loop(rank, n, name):
    output = script(rank, n, EXAMPLES / name, [])
    if HAS_COUNTERS:
        assert read_counters()["nccl launches"]
    assert torch.cuda.max_memory_allocated()
    _, expected = REFERENCES[name](n)  # on a rank, because a backward pass in pytest's process would break forks
    return read_losses(output), expected


@pytest.mark.parametrize("name", REFERENCES)
def test_the_training_loops_use_nccl(name):
    (losses, expected), _ = run_on_gpus(2, run_training_loop, backend=None, environment=EAGER, name=name)
    assert losses == pytest.approx(expected, rel=0.02)


def write_inputs(rank, n, folder):
    with contextlib.redirect_stderr(io.StringIO()):  # progress bars
        write_model(folder / "model", width=16)
    write_text(folder / "text.txt", 400)


def finetune(rank, n, folder, sync):
    os.chdir(folder)
    logging.disable(logging.WARNING)
    warnings.filterwarnings("ignore", module="accelerate|transformers|torch")  # advice on unrelated options
    spy = mock.patch.object(torch, "_amp_update_scale_", wraps=torch._amp_update_scale_)
    with spy as update_scale, contextlib.redirect_stderr(io.StringIO()):
        output = script(rank, n, EXAMPLES / "finetune.py", [*TINY.split(), "--sync", sync, "--output", sync])
    assert update_scale.call_count == 6
    if HAS_COUNTERS:
        assert read_counters()["nccl launches"]
    return output


def evaluate_models(rank, n, folder):
    """Return the losses of three saved models: the initial one, one fine-tuned with plain DDP, and one with int8."""
    tokens = AutoTokenizer.from_pretrained(folder / "model")((folder / "text.txt").read_text())["input_ids"]
    batch = torch.tensor(tokens[:400]).view(-1, 8)
    with contextlib.redirect_stderr(io.StringIO()), torch.no_grad():
        logits = [GPT2LMHeadModel.from_pretrained(folder / name)(batch).logits for name in ("model", "ddp", "int8")]
    return [float(F.cross_entropy(each[:, :-1].mT, batch[:, 1:])) for each in logits]


def test_finetune_with_fp16_and_int8_reaches_the_loss_of_plain_ddp(tmp_path):
    run_on_gpus(1, write_inputs, backend=None, folder=tmp_path)
    losses = {}
    for sync in ("ddp", "int8"):
        output, _ = run_on_gpus(
            2, finetune, backend=None, nodes=FRAMEWORK_NODES, environment=EAGER, folder=tmp_path, sync=sync
        )
        losses[sync] = float(re.search(rf"Saved to {sync}: loss ([\d.]+)", output)[1])
        assert ("sent" in output) == (sync == "int8")
    assert losses["int8"] == pytest.approx(losses["ddp"], abs=0.01)
    # Adam turns the rounding of a gradient near zero into a full step, so the weights differ more than their losses.
    ((initial, ddp, int8),) = run_on_gpus(1, evaluate_models, backend=None, folder=tmp_path)
    assert 0 < abs(int8 - ddp) < 0.05 * (initial - ddp)
