"""Checks Lightning's weight-averaging (EMA) callbacks under DiLoCo, where each rank has a different moving average."""

import copy

import lightning.pytorch as pl
import pytest
import torch

from ptcollect.integrations.lightning import SyncCallback
from tests.integrations.cases import PIPELINES, Net, average, cases, flatten, is_replicated, score
from tests.integrations.lightning_runs import WeightRecorder, fit
from tests.support.ranks import in_turn

RATE = 0.2


class TensorEMA(pl.Callback):
    """An EMA callback that stores the averaged weights in a list of tensors."""

    def setup(self, trainer, module, stage):
        self.average = [param.detach().clone() for param in module.parameters()]

    def list_tensors(self):
        return self.average

    def on_train_batch_end(self, trainer, module, *args):
        for tensor, param in zip(self.list_tensors(), module.parameters(), strict=True):
            tensor.lerp_(param.detach(), RATE)

    def state_dict(self):
        return {"tensors": self.list_tensors()}

    def load_state_dict(self, state):
        for tensor, saved in zip(self.list_tensors(), state["tensors"], strict=True):
            tensor.copy_(saved)


class ModuleEMA(TensorEMA):
    """An EMA callback that stores the averaged weights in a copy of the model."""

    def setup(self, trainer, module, stage):
        self.average = copy.deepcopy(module)

    def list_tensors(self):
        return [param.detach() for param in self.average.parameters()]


class DictEMA(TensorEMA):
    """An EMA callback that stores the averaged weights in a dict, by parameter name."""

    def setup(self, trainer, module, stage):
        self.average = {name: param.detach().clone() for name, param in module.named_parameters()}

    def list_tensors(self):
        return list(self.average.values())


def fit_average(kind, order, *callbacks, **options):
    """Train with DiLoCo and a weight-averaging callback, and return the final moving average of the weights.

    Lightning's built-in `WeightAveraging` copies its average into the model, so that result is read from the model.
    """
    ema = {"module": ModuleEMA, "tensors": TensorEMA, "dict": DictEMA}.get(kind, pl.callbacks.WeightAveraging)()
    pair = [SyncCallback(PIPELINES["diloco"]), ema]
    trainer = fit(*(pair if order == "sync_first" else pair[::-1]), *callbacks, validates=True, **options)
    return flatten(trainer.lightning_module if kind == "built_in" else ema.list_tensors())


@cases(kind=("built_in", "module", "tensors"), order=in_turn(["sync_first", "sync_last"]))
def check_the_average_resumes_exactly(folder, kind, order):
    whole = fit_average(kind, order, pl.callbacks.ModelCheckpoint(folder, "{step}", save_top_k=-1))
    assert torch.equal(fit_average(kind, order, checkpoint=folder / "step=4.ckpt"), whole)


@cases(kind=("built_in", "module", "tensors", "dict"), order=in_turn(["sync_last", "sync_first"]))
def check_the_average_ends_equal_on_all_ranks(folder, kind, order):
    """Check that all ranks end with the same moving average of the weights.

    Both kinds of moving average are linear, so their mean over the ranks is the moving average of the mean weights.
    """
    recorder = WeightRecorder()
    final = fit_average(kind, order, recorder)
    means = [average(weights) for weights in recorder.weights.values()]
    expected = flatten(Net()).double()
    for step, mean in enumerate(means, 1):
        expected.lerp_(mean, 1 / step if kind == "built_in" else RATE)
    torch.testing.assert_close(final, expected.float())
    assert is_replicated(final)


class ExchangingEMA(TensorEMA):
    """An EMA callback whose weights are in the model from a validation until the next epoch."""

    def exchange(self, module):
        for tensor, param in zip(self.average, module.parameters(), strict=True):
            weight = param.detach().clone()
            param.data.copy_(tensor)
            tensor.copy_(weight)

    def on_validation_start(self, trainer, module):
        self.exchange(module)

    def on_train_epoch_start(self, trainer, module):
        if trainer.current_epoch:
            self.exchange(module)
            self.resumed_weights = flatten(module)


def check_a_checkpoint_holds_the_ema_that_was_scored(folder):
    ema, recorder = ExchangingEMA(), WeightRecorder()
    saver = pl.callbacks.ModelCheckpoint(folder, "{step}", monitor="held_out", save_top_k=-1)
    fit(SyncCallback(PIPELINES["diloco"]), ema, recorder, saver, validates=True)
    path, reported = next(iter(saver.best_k_models.items()))
    saved = torch.load(path, weights_only=False)["state_dict"]
    assert score(flatten(list(saved.values()))) == pytest.approx(float(reported), rel=1e-5)
    torch.testing.assert_close(ema.resumed_weights, average(recorder.weights[4]).float())


class ThresholdTuner(pl.Callback):
    def setup(self, trainer, module, stage):
        module.register_buffer("threshold", torch.zeros(()))

    def on_validation_epoch_end(self, trainer, module):
        module.threshold.add_(1)


def check_buffer_updates_from_validation_right_after_an_outer_step_are_kept(folder):
    callbacks = SyncCallback("recipes.diloco(4)"), ThresholdTuner()
    assert fit(*callbacks, validates=True).lightning_module.threshold == 2
