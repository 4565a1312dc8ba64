"""Runs axolotl's training command on a CPU rank, and saves the rank's trainable weights before and after it."""

import os
import sys
from pathlib import Path

import torch
from axolotl.cli.train import do_cli
from axolotl.integrations.base import BasePlugin
from axolotl.loaders.model import ModelLoader
from torch.nn.utils import parameters_to_vector
from transformers import TrainerCallback, TrainingArguments


def read_weights(model):
    return parameters_to_vector(param for param in model.parameters() if param.requires_grad).detach()


class Recorder(TrainerCallback):
    def on_train_begin(self, args, state, control, model, **kwargs):
        self.first_step = state.global_step
        self.initial_weights = read_weights(model)

    def on_train_end(self, args, state, control, model, **kwargs):
        weights = read_weights(model)
        record = {"first_step": self.first_step, "weights": weights, "update": weights - self.initial_weights}
        torch.save(record | {"logs": state.log_history}, Path(args.output_dir, f"rank{os.environ['RANK']}.pt"))


class RecorderPlugin(BasePlugin):
    def add_callbacks_post_trainer(self, cfg, trainer):
        return [Recorder()]


def place_on_cpus():
    """Under DDP, axolotl assumes a GPU for each rank."""
    post_init = TrainingArguments.__post_init__

    def post_init_on_cpu(arguments):
        arguments.use_cpu = True
        post_init(arguments)

    TrainingArguments.__post_init__ = post_init_on_cpu
    ModelLoader._set_device_map_config = lambda loader: loader.model_kwargs.update(torch_dtype=torch.float32)
    # The Trainer loads the optimizer's state to "cpu:0", a location that torch.load does not know.
    torch.serialization.register_package(
        1, lambda storage: None, lambda storage, location: storage if location.startswith("cpu:") else None
    )


if __name__ == "__main__":
    place_on_cpus()
    do_cli(sys.argv[1])
