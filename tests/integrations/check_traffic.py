"""The frameworks' recipes, with gradient accumulation, against the unchanged job."""

import os
from unittest import mock

import accelerate
import lightning
import torch
import transformers
import yaml
from torch.optim.optimizer import register_optimizer_step_post_hook

from benchmarks.harness.trainers import FRAMEWORKS, Job, Net, rank
from benchmarks.jobs.cpu_shims import allow_fsdp
from tests.integrations.cases import cases
from tests.integrations.check_switch_to_fsdp2 import build_callback
from tests.support.pages import DOCS, read_blocks
from tests.support.traffic import STEPS, assert_compresses, read_weights

WIDTH, MICRO_BATCHES = 256, 4
RECIPES = dict(zip(FRAMEWORKS, (block.text for block in read_blocks(DOCS / "jobs.md", "py")[:3]), strict=True))


def build_arguments(folder, **options):
    options |= {"max_steps": STEPS, "gradient_accumulation_steps": MICRO_BATCHES, "per_device_train_batch_size": 2}
    options |= {"optim": "sgd", "learning_rate": 0.1, "save_strategy": "no", "use_cpu": True, "report_to": []}
    return transformers.TrainingArguments(str(folder), **options)


def draw_batches():
    return torch.randn(STEPS * MICRO_BATCHES, 2, WIDTH, generator=torch.Generator().manual_seed(rank()))


def run_trainer(net, recipe, folder):
    samples = [{"x": x} for x in torch.randn(64, WIDTH, generator=torch.Generator().manual_seed(0))]
    trainer = transformers.Trainer(net, build_arguments(folder), train_dataset=samples)
    exec(recipe, {"trainer": trainer})
    trainer.train()


def run_lightning(net, recipe, folder):
    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.net(batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    options = {"accelerator": "cpu", "devices": 2, "max_steps": STEPS, "accumulate_grad_batches": MICRO_BATCHES}
    page = {"lightning": lightning, "options": options | {"default_root_dir": folder}}
    exec((recipe or "trainer = lightning.Trainer()").replace("Trainer(", "Trainer(**options, "), page)
    module = Module()
    module.net = net
    page["trainer"].fit(module, draw_batches())


def run_accelerate(net, recipe, folder):
    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=MICRO_BATCHES)
    model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1))
    exec(recipe, {"accelerator": accelerator})
    for batch in draw_batches():
        with accelerator.accumulate(model):
            accelerator.backward(model(batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()


RUNS = dict(zip(FRAMEWORKS, (run_trainer, run_lightning, run_accelerate), strict=True))


@cases(shared_memory=False, setup=FRAMEWORKS)
def check_a_ddp_job_sends_a_quarter_of_its_bytes(setup, folder):
    def train(uses_recipe, meter):
        net = Net(Job(None, folder, width=WIDTH))
        initial_weights = read_weights(net)
        with register_optimizer_step_post_hook(meter.record_step):
            RUNS[setup](net, RECIPES[setup] if uses_recipe else "", folder)
        return read_weights(net) - initial_weights

    assert_compresses(train, 0.27)


@cases(shared_memory=False, compresses_weights=[False, True])
def check_an_fsdp2_job_sends_less(compresses_weights, folder):
    def train(uses_recipe, meter):
        torch.manual_seed(0)
        sizes = {"vocab_size": 32, "hidden_size": 128, "intermediate_size": 256, "num_attention_heads": 2}
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=1, **sizes))
        initial_weights = read_weights(model)
        samples = [{"input_ids": ids, "labels": ids} for ids in torch.randint(32, (64, 4))]
        callbacks = [build_callback(compresses_weights)] if uses_recipe else []
        (config,) = (block.text for block in read_blocks(DOCS / "jobs.md", "text") if "fsdp: " in block.text)
        options = yaml.safe_load(config)
        with mock.patch.dict(os.environ), allow_fsdp(), register_optimizer_step_post_hook(meter.record_step):
            arguments = build_arguments(folder, **options)
            transformers.Trainer(model, arguments, train_dataset=samples, callbacks=callbacks).train()
        return read_weights(model) - initial_weights

    assert_compresses(train, 0.25 if compresses_weights else 0.85, tolerance=0.05)
