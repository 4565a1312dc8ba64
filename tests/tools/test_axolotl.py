"""Runs axolotl's LoRA training with examples/axolotl_plugin.py and gradient accumulation, on two CPU ranks."""

import json
import os
import socket

import pytest
import torch
import yaml
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from tests.support.platforms import LOOPBACK
from tests.support.scripts import EXAMPLES, ROOT, output_of, start

pytestmark = pytest.mark.timeout(900)

DOCSTRING = (EXAMPLES / "axolotl_plugin.py").read_text(encoding="utf-8").split('"""')[1]
PLUGINS = yaml.safe_load(DOCSTRING.splitlines()[-1])["plugins"]
WORDS = ["<pad>", "<s>", "</s>", "<unk>", *(f"w{index}" for index in range(124))]
OPTIONS = {
    "adapter": "lora",
    "lora_r": 8,
    "lora_alpha": 16,
    "lora_dropout": 0.0,
    "lora_target_linear": True,
    "sequence_len": 32,
    "micro_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "optimizer": "adamw_torch",
    "learning_rate": 0.003,
    "warmup_steps": 2,
    "max_steps": 10,
    "logging_steps": 5,
    "save_steps": 5,
    "seed": 1,
}
CPU_OPTIONS = {
    "ddp_backend": "gloo",
    "bf16": False,
    "float32": True,
    "lora_mlp_kernel": False,
    "lora_qkv_kernel": False,
    "lora_o_kernel": False,
    "lora_embedding_kernel": False,
    "dataset_num_proc": 1,
    "dataloader_num_workers": 0,
    "dataloader_pin_memory": False,
}
OFFLINE = {"AXOLOTL_DO_NOT_TRACK": "1", "DO_NOT_TRACK": "1", "WANDB_MODE": "disabled", "HF_HUB_OFFLINE": "1"}


def write_task(folder):
    """Save a tiny model, its tokenizer, and texts that all differ, so that the ranks' gradients differ."""
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=len(WORDS), hidden_size=64, intermediate_size=128, num_hidden_layers=2, num_attention_heads=2
    )
    LlamaForCausalLM(config).save_pretrained(folder / "model")
    tokenizer = Tokenizer(models.WordLevel({word: index for index, word in enumerate(WORDS)}, "<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    special_tokens = {"pad_token": "<pad>", "bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>"}
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special_tokens).save_pretrained(folder / "model")
    texts = (" ".join(WORDS[first : first + 5 + first % 20]) for first in range(4, 100))
    (folder / "data.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in texts))


def run_job(task, name, plugins, **options):
    """Train into the folder `name` of `task`, and return the record of each rank."""
    options |= {
        "base_model": str(task / "model"),
        "datasets": [{"path": str(task / "data.jsonl"), "ds_type": "json", "type": "completion"}],
        "dataset_prepared_path": str(task / "prepared"),
        "output_dir": str(task / name),
        "plugins": [*plugins, "tests.tools.axolotl_job.RecorderPlugin"],
    }
    job = task / f"{name}.yaml"
    job.write_text(yaml.safe_dump(OPTIONS | CPU_OPTIONS | options))
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    torchrun = f"-m torch.distributed.run --nproc-per-node 2 --master-addr 127.0.0.1 --master-port {port}".split()
    environment = {
        "PYTHONPATH": os.pathsep.join([str(ROOT), str(EXAMPLES), os.environ["AXOLOTL_PACKAGES"]]),
        "PYTHONWARNINGS": "",
        "GLOO_SOCKET_IFNAME": LOOPBACK,
        "ACCELERATE_USE_CPU": "true",
    }
    process = start(*torchrun, "-m", "tests.tools.axolotl_job", job, **environment, **OFFLINE)
    log = output_of(process)
    assert process.returncode == 0, log
    return [torch.load(task / name / f"rank{rank}.pt") for rank in range(2)]


@pytest.fixture(scope="module")
def task(tmp_path_factory):
    folder = tmp_path_factory.mktemp("axolotl")
    write_task(folder)
    return folder


@pytest.fixture(scope="module")
def records(task):
    return run_job(task, "recipe", PLUGINS)


def test_the_plugin_compresses_and_keeps_the_replicas_equal(records):
    first, second = records
    ratios = [log["ptcollect/compression_ratio"] for log in first["logs"] if "loss" in log]
    assert ratios == pytest.approx([4, 4], rel=0.1)
    assert torch.equal(first["weights"], second["weights"])


def test_the_plugin_trains_like_the_unchanged_job(task, records):
    stock, _ = run_job(task, "stock", [])
    assert 0 < (records[0]["weights"] - stock["weights"]).norm() / stock["update"].norm() < 0.05


def test_a_resumed_job_ends_with_the_same_weights(task, records):
    checkpoint = task / "recipe" / "checkpoint-5"
    resumed_records = run_job(task, "resumed", PLUGINS, resume_from_checkpoint=str(checkpoint))
    for resumed, expected in zip(resumed_records, records, strict=True):
        assert resumed["first_step"] == 5
        assert torch.equal(resumed["weights"], expected["weights"])
