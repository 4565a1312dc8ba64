"""A tiny Qwen2 that learns sums, and the options with which each tool trains it. Nothing is downloaded."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import torch

from benchmarks import ROOT
from benchmarks.jobs.meter import STEPS

PYTHON_PATH = str(ROOT)
SWIFT_PYTHON_PATH = f"{ROOT}:{sys.prefix}/swift-packages"  # see tests/tools/tools.mk
TASK = "../task"  # relative to a job's folder
TRAINER_OPTIONS = {
    "output_dir": "output",
    "max_steps": STEPS,
    "per_device_train_batch_size": 1,
    "gradient_accumulation_steps": 1,
    "learning_rate": 0.001,
    "optim": "adamw_torch",
    "logging_steps": 1,
    "report_to": "none",
    "dataloader_num_workers": 0,
    "use_cpu": True,
    "ddp_backend": "gloo",
    "bf16": False,
    "fp16": False,
}
FACTORY_OPTIONS = TRAINER_OPTIONS | {
    "model_name_or_path": TASK,
    "template": "qwen",
    "default_system": "Add.",
    "dataset_dir": TASK,
    "dataset": "sums",
    "stage": "sft",
    "do_train": True,
    "finetuning_type": "full",
}
SWIFT_OPTIONS = TRAINER_OPTIONS | {
    "model": TASK,
    "model_type": "qwen2",
    "template": "qwen",
    "system": "Add.",
    "dataset": f"{TASK}/sums.json",
    "tuner_type": "full",
    "torch_dtype": "float32",
    "add_version": False,
    "check_model": False,
}


def write_task(parent: Path) -> dict[str, str]:
    """Write the model and data for the jobs in `parent`. Return variables that keep the tools' caches there."""
    from tokenizers.pre_tokenizers import ByteLevel
    from transformers import Qwen2Config, Qwen2ForCausalLM, Qwen2Tokenizer

    folder = parent / "task"
    vocabulary = {token: index for index, token in enumerate(sorted(ByteLevel.alphabet()))}
    tokenizer = Qwen2Tokenizer(vocab=vocabulary, merges=[])
    tokenizer.add_special_tokens({"additional_special_tokens": ["<|im_start|>", "<|im_end|>"]})
    tokenizer.save_pretrained(folder)

    torch.manual_seed(0)
    config = Qwen2Config(
        vocab_size=320,
        hidden_size=256,
        intermediate_size=768,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
    )
    Qwen2ForCausalLM(config).bfloat16().save_pretrained(folder)  # the dtype of most published models

    samples = [{"instruction": f"{term} + 7?", "input": "", "output": f"It is {term + 7}."} for term in range(128)]
    (folder / "sums.json").write_text(json.dumps(samples))
    (folder / "dataset_info.json").write_text(json.dumps({"sums": {"file_name": "sums.json"}}))
    return {"HF_HUB_OFFLINE": "1", "HF_HOME": str(parent / "cache"), "MODELSCOPE_CACHE": str(parent / "cache")}
