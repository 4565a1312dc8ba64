"""Runs verl's own FSDP2 engines with the options of docs/jobs.md, on two emulated machines of two CPU ranks."""

import os
import socket

import pytest
import torch
from tokenizers import Tokenizer, models
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from tests.docs.test_jobs import VERL_OPTIONS
from tests.support.pages import ROOT
from tests.support.platforms import LOOPBACK, needs_proc
from tests.support.scripts import EXAMPLES, output_of, start
from tests.support.traffic import STEPS, WARMUP

PLUGIN, *LAYOUT = (option.replace("=8", "=2") for option in VERL_OPTIONS)


def save_model(folder):
    torch.manual_seed(0)
    config = LlamaConfig(vocab_size=32, hidden_size=128, intermediate_size=256, num_hidden_layers=2)
    LlamaForCausalLM(config).save_pretrained(folder)
    tokenizer = Tokenizer(models.WordLevel({str(index): index for index in range(32)}, "0"))
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token="0", eos_token="2").save_pretrained(folder)


def run_job(output, *options):
    """Return the bytes that all ranks send in a step, and the change of the weights."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    torchrun = f"-m torch.distributed.run --nproc-per-node 4 --master-addr 127.0.0.1 --master-port {port}".split()
    environment = {
        "PYTHONPATH": os.pathsep.join([str(ROOT), str(EXAMPLES), os.environ["VERL_PACKAGES"]]),
        "PYTHONWARNINGS": "",
        "GLOO_SOCKET_IFNAME": LOOPBACK,
        "HF_HUB_OFFLINE": "1",
        "PTCOLLECT_SHARED_MEMORY": "0",
    }
    process = start(*torchrun, "-m", "tests.tools.verl_job", output, *options, **environment)
    log = output_of(process)
    assert process.returncode == 0, log
    (sent, update), (_, other_update) = (torch.load(f"{output}{rank}") for rank in (0, 3))
    assert torch.equal(update, other_update)
    return sent / (STEPS - WARMUP), update


@needs_proc
@pytest.mark.timeout(900)
def test_the_plugin_compresses_and_trains_like_the_unchanged_job(tmp_path):
    save_model(tmp_path)
    options = [*LAYOUT, f"actor_rollout_ref.model.path={tmp_path}"]
    sent, update = run_job(tmp_path / "recipe", *options, PLUGIN)
    stock_sent, expected = run_job(tmp_path / "stock", *options)
    # After each of 2 micro-batches, each of 2 machines sends 1 byte per parameter in place of 4.
    assert (stock_sent - sent) / update.numel() == pytest.approx(2 * 2 * 3, rel=0.03)
    assert 0 < (update - expected).norm() / expected.norm() < 0.1
