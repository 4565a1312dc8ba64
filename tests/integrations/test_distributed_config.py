"""The Trainer with a model that ``from_pretrained`` has sharded, which assigns and ties parameters afterwards."""

import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from tests.adapters.replicas import assert_equal_on_ranks, flatten
from tests.support.ranks import run

transformers = pytest.importorskip("transformers", minversion="5.27")

ROWS = torch.randint(32, (32, 8), generator=torch.Generator().manual_seed(1))


def train(folder, sync, layout):
    """Return the model after three steps of SGD, and the change of its weights."""
    from transformers.distributed import DistributedConfig

    from ptcollect.integrations.transformers import SyncCallback

    model = transformers.LlamaForCausalLM.from_pretrained(folder, distributed_config=DistributedConfig(**layout))
    before = flatten(model)
    options = {"max_steps": 3, "optim": "sgd", "learning_rate": 0.1, "per_device_train_batch_size": 2}
    options |= {"save_strategy": "no", "use_cpu": True, "report_to": [], "disable_tqdm": True, "max_grad_norm": 0}
    rows = [{"input_ids": row, "labels": row} for row in ROWS]
    arguments = transformers.TrainingArguments(str(folder), **options)
    trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[SyncCallback(sync)])
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    return model, flatten(model) - before


def check_layouts(rank, n, folder):
    transformers.logging.disable_progress_bar()
    transformers.logging.set_verbosity_error()
    if rank == 0:
        sizes = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1}
        config = transformers.LlamaConfig(**sizes, num_attention_heads=2, tie_word_embeddings=True)
        transformers.LlamaForCausalLM(config).save_pretrained(folder)
    dist.barrier()
    with mock.patch.dict(os.environ, ACCELERATE_USE_CPU="1"):
        for layout in ({"dp_replicate_size": n}, {"fsdp_size": n}):
            _, expected = train(folder, "off", layout)
            for sync in ("sqrt8", "int8"):
                model, update = train(folder, sync, layout)
                assert 0 < (update - expected).norm() < 0.05 * expected.norm()
                assert_equal_on_ranks(model)


def test_a_pipeline_gives_the_update_of_plain_fsdp_and_hsdp(tmp_path):
    run(2, check_layouts, {"folder": tmp_path}, new=True)
