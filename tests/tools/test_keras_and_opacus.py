"""The recipes for Keras and Opacus, with and without gradient accumulation, against the unchanged job."""

import contextlib
import io
import os
import re
import warnings

import pytest
import torch
from torch import nn

import ptcollect as pc
from tests.launcher.jobs import start_launcher
from tests.launcher.launches import launch_with
from tests.support import ranks
from tests.support.pages import DOCS
from tests.support.platforms import needs_proc
from tests.support.ranks import on_ranks
from tests.support.traffic import STEPS, assert_compresses, read_weights

pytestmark = needs_proc

WIDTH, BATCH_SIZE = 256, 4


@pytest.fixture(autouse=True)
def use_sockets(monkeypatch):
    monkeypatch.setenv("PTCOLLECT_SHARED_MEMORY", "0")


def find_inline_code(page, text):
    (code,) = (code for code in re.findall(r"`([^`\n]+)`", (DOCS / page).read_text("utf-8")) if text in code)
    return code


def draw_batches(rank, micro_batches):
    return torch.randn(STEPS, micro_batches, BATCH_SIZE, WIDTH, generator=torch.Generator().manual_seed(rank))


@pytest.mark.parametrize("micro_batches", [1, 4])
def test_keras_under_the_launcher(micro_batches):
    try:
        ranks.run(2, check_keras, {"micro_batches": micro_batches}, new=True)
    finally:
        ranks.discard(2)  # the launcher has patched them


def check_keras(rank, n, micro_batches):
    os.environ["KERAS_BACKEND"] = "torch"
    import keras

    def train(uses_recipe, meter):
        if uses_recipe:  # after the unchanged job
            start_launcher(launch_with("sqrt8", compares=False))
        keras.utils.set_random_seed(0)
        layers = [keras.layers.Dense(WIDTH, "tanh"), keras.layers.BatchNormalization(), keras.layers.Dense(WIDTH)]
        model = keras.Sequential([keras.Input((WIDTH,)), *layers])
        accumulation = micro_batches if micro_batches > 1 else None
        model.compile(keras.optimizers.SGD(0.1, gradient_accumulation_steps=accumulation), "mse")
        trained = nn.ParameterList(weight.value for weight in model.trainable_weights)
        initial_weights = read_weights(trained)
        callbacks = [keras.callbacks.LambdaCallback(on_epoch_end=meter.record_step)]
        inputs = draw_batches(rank, micro_batches)[0].flatten(0, 1).numpy()  # an epoch is one step
        model.fit(inputs, -inputs, BATCH_SIZE, epochs=STEPS, callbacks=callbacks, shuffle=False, verbose=0)
        return read_weights(trained) - initial_weights

    with contextlib.redirect_stderr(io.StringIO()):
        assert_compresses(train, 0.27)


@on_ranks(2, micro_batches=(1, 4))
def test_opacus(rank, n, micro_batches):
    from opacus import GradSampleModule
    from opacus.distributed import DifferentiallyPrivateDistributedDataParallel
    from opacus.optimizers import DistributedDPOptimizer

    warnings.filterwarnings("ignore", "Full backward hook is firing")

    def train(uses_recipe, meter):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
        model = GradSampleModule(DifferentiallyPrivateDistributedDataParallel(model))
        privacy = {"noise_multiplier": 0.01, "max_grad_norm": 1.0, "expected_batch_size": micro_batches * BATCH_SIZE}
        optimizer = DistributedDPOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), **privacy)
        if uses_recipe:
            exec(
                find_inline_code("training.md", "reduce_gradients"), {"pc": pc, "model": model, "optimizer": optimizer}
            )
        initial_weights = read_weights(model)
        for batches in draw_batches(rank, micro_batches):
            for index, batch in enumerate(batches, 1):
                optimizer.signal_skip_step(index < micro_batches)  # as its BatchMemoryManager does
                nn.functional.mse_loss(model(batch), -batch).backward()
                optimizer.step()
                optimizer.zero_grad()
            meter.record_step()
        return read_weights(model) - initial_weights

    assert_compresses(train, 0.27)
