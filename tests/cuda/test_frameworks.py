"""Tests the Trainer, accelerate and Lightning in fp16 on two GPUs: each matches plain DDP and resumes bitwise."""

import contextlib
import io
import logging
import warnings

import pytest
import torch
import torch.distributed as dist

from tests.cuda.process_groups import EAGER, FRAMEWORK_NODES, keep_driver_unstarted, run_on_gpus
from tests.cuda.training import assert_replicas_equal, build_model, build_sgd, compute_loss, gather_weights, make_batch

with keep_driver_unstarted():
    pytest.importorskip("accelerate")
    pytest.importorskip("lightning")
    pytest.importorskip("transformers", "5")
    import lightning
    from accelerate import Accelerator
    from transformers import Trainer, TrainingArguments

    from ptcollect.integrations import accelerate as accelerate_integration
    from ptcollect.integrations import lightning as lightning_integration
    from ptcollect.integrations import transformers as transformers_integration

SAMPLES = torch.cat([make_batch(0, step) for step in range(4)])
"""The training data. Each framework gives the ranks different samples."""


class Regression(lightning.LightningModule):
    """A module for Lightning, whose forward pass also suits the Trainer."""

    def __init__(self):
        super().__init__()
        self.layers = build_model()

    def forward(self, x):
        return {"loss": compute_loss(self.layers, x)}

    def on_fit_start(self):
        torch.cuda.synchronize()  # Lightning builds DDP in a side stream and never waits for it, which is a race

    def training_step(self, x, index):
        return self(x)

    def configure_optimizers(self):
        return build_sgd(self)


def train_with_trainer(pipeline, folder, *, resumes):
    model = Regression()
    arguments = TrainingArguments(
        folder,
        fp16=True,
        optim="sgd",
        learning_rate=0.1,
        max_steps=4,
        save_steps=3,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
    )
    callbacks = [transformers_integration.SyncCallback(pipeline)] if pipeline else []
    trainer = Trainer(model, arguments, train_dataset=[{"x": x} for x in SAMPLES], callbacks=callbacks)
    trainer.train(resume_from_checkpoint=f"{folder}/checkpoint-3" if resumes else None)
    return model


def train_with_accelerate(pipeline, folder, *, resumes):
    accelerator, model = Accelerator(mixed_precision="fp16"), build_model()
    model, optimizer = accelerator.prepare(model, build_sgd(model))
    handle = pipeline and accelerate_integration.attach(pipeline, accelerator)
    if resumes:
        accelerator.load_state(folder)
    for step in range(3 if resumes else 0, 6):
        if step == 3 and not resumes:
            accelerator.save_state(folder)
        accelerator.backward(compute_loss(model, make_batch(accelerator.process_index, step).cuda()))
        optimizer.step()
        optimizer.zero_grad()
    if handle:
        handle.finish()
    return model


def train_with_lightning(pipeline, folder, *, resumes):
    model = Regression()
    callbacks = [lightning.pytorch.callbacks.ModelCheckpoint(folder, "{epoch}", save_top_k=-1)]
    callbacks += [lightning_integration.SyncCallback(pipeline)] if pipeline else []
    trainer = lightning.Trainer(
        accelerator="cuda",
        devices=2 // FRAMEWORK_NODES,
        num_nodes=FRAMEWORK_NODES,
        strategy="ddp",
        precision="16-mixed",
        max_epochs=2,
        callbacks=callbacks,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    loader = torch.utils.data.DataLoader(SAMPLES[:24], batch_size=4)
    trainer.fit(model, loader, ckpt_path=f"{folder}/epoch=0.ckpt" if resumes else None)
    return model


def check_framework(rank, n, train, folder):
    logging.disable(logging.WARNING)
    warnings.filterwarnings("ignore", module="lightning|accelerate|transformers|torch")  # advice on unrelated options

    def train_weights(pipeline, *, resumes=False):
        with contextlib.redirect_stdout(io.StringIO()):
            weights = gather_weights(train(pipeline, str(folder / str(pipeline)), resumes=resumes))
        assert_replicas_equal(weights)
        return weights

    expected = train_weights(None)
    distance = (expected - gather_weights(build_model())).norm()
    for pipeline, tolerance in {"int8": 0.02, "recipes.local_sgd(2)": 0.1}.items():
        weights = train_weights(pipeline)
        assert 0 < (weights - expected).norm() < tolerance * distance, pipeline
        assert torch.equal(train_weights(pipeline, resumes=True), weights), pipeline
    dist.destroy_process_group()


@pytest.mark.parametrize("train", [train_with_trainer, train_with_accelerate, train_with_lightning])
def test_the_framework_trains_near_plain_ddp_and_resumes_bitwise(train, tmp_path):
    environment = EAGER | {"TORCHELASTIC_RUN_ID": "0"}  # or Lightning would start ranks itself
    run_on_gpus(
        2, check_framework, backend=None, nodes=FRAMEWORK_NODES, environment=environment, train=train, folder=tmp_path
    )
