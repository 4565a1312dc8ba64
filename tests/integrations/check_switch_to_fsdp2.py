"""Runs the configurations of docs/jobs.md that switch the Trainer to FSDP2."""

import os
import re
from unittest import mock

import torch
import torch.distributed as dist
import transformers
import yaml
from torch.distributed.fsdp import FSDPModule
from torch.nn.utils import parameters_to_vector

from benchmarks.harness.trainers import gather_weights
from benchmarks.jobs.cpu_shims import allow_fsdp, read_fsdp_environment
from ptcollect.integrations.transformers import SyncCallback
from tests.integrations.cases import cases
from tests.support.pages import DOCS, read_blocks

PAGE = DOCS / "jobs.md"


def train(folder, callbacks, **options):
    """Train a small Llama with SGD, and return it with the change of its weights."""
    torch.manual_seed(0)
    sizes = {"vocab_size": 32, "hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=1, **sizes))
    initial_weights = parameters_to_vector(model.state_dict().values())
    samples = [{"input_ids": ids, "labels": ids} for ids in torch.randint(32, (32, 4))]
    options |= {"max_steps": 2, "optim": "sgd", "learning_rate": 0.01, "use_cpu": True, "report_to": []}
    with allow_fsdp():
        arguments = transformers.TrainingArguments(str(folder), **options)
        transformers.Trainer(model, arguments, train_dataset=samples, callbacks=callbacks).train()
    return model, parameters_to_vector(gather_weights(model.state_dict()).values()) - initial_weights


def build_callback(compresses_weights):
    """Return the page's callback for FSDP2, with or without compressed weights."""
    section = PAGE.read_text("utf-8").partition("## ZeRO-3 and FSDP1")[2]
    default, with_weights = re.findall(r"`(SyncCallback\(.*?\))`", section)
    return eval(with_weights if compresses_weights else default, {"SyncCallback": SyncCallback})


@cases(source=["Trainer", "accelerate"])
def check_the_documented_configuration_shards_and_trains_like_ddp(source, folder):
    trainer_block, accelerate_block = (block for block in read_blocks(PAGE, "text") if "fsdp_config" in block.text)
    callback = build_callback(compresses_weights=True)
    _, expected = train(folder / "ddp", [])
    with mock.patch.dict(os.environ):
        if source == "accelerate":
            folder.mkdir(exist_ok=True)
            config_file = folder / f"config{dist.get_rank()}.yaml"
            config_file.write_text(accelerate_block.text)
            os.environ.update(read_fsdp_environment(config_file))
        options = yaml.safe_load(trainer_block.text) if source == "Trainer" else {}
        model, update = train(folder / "fsdp2", [callback], **options)
    assert isinstance(model.model.layers[0], FSDPModule)
    assert 1e-3 < (update - expected).norm() / expected.norm() < 0.05
