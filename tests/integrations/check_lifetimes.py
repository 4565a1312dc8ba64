"""Checks that the frameworks' finished trials are freed, and that `free_memory` leaves a model in use intact."""

import gc
import pickle
import weakref
from unittest import mock

import accelerate
import cloudpickle
import lightning.pytorch as pl
import torch
import torch.distributed as dist
from safetensors.torch import load_file

import ptcollect as pc
from benchmarks.harness.trainers import rank
from ptcollect.integrations import lightning, transformers
from tests.integrations import lightning_runs, trainer_runs
from tests.integrations.accelerate_runs import Run
from tests.integrations.cases import PIPELINES, Net, average, cases, flatten, is_replicated
from tests.support.garbage import count_collections

TRIALS = 3


class Sweep:
    """Counts the earlier trials' weights that are alive when each trial begins to train."""

    def __init__(self):
        self.weights, self.counts = [], []

    def begin_trial(self, model):
        self.counts.append(sum(each() is not None for each in self.weights))
        self.weights.append(weakref.ref(next(model.parameters()).untyped_storage()))


def train_linear(accelerator, pipeline, width, steps=2):
    layer = torch.nn.Linear(width, width)
    model, optimizer = accelerator.prepare(layer, torch.optim.AdamW(layer.parameters()))
    handle = pc.integrations.accelerate.attach(PIPELINES[pipeline], accelerator, model)
    for _ in range(steps):
        accelerator.backward(model(torch.full((2, width), 1.0 + rank())).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    return layer, handle


@cases(pipeline=PIPELINES)
def check_free_memory_frees_the_model(folder, pipeline):
    accelerator = accelerate.Accelerator(cpu=True)
    with count_collections():
        for _ in range(TRIALS):
            layer, handle = train_linear(accelerator, pipeline, 4)
            if pipeline == "diloco":  # the stated limit
                handle.finish()
                handle.remove()
            references = [weakref.ref(layer), weakref.ref(handle)]
            del layer, handle
            accelerator.free_memory()
            if pipeline == "diloco":
                gc.collect()  # without hooks, `free_memory` collects only before it drops the model
            assert [each() for each in references] == [None, None]
    assert not accelerator._save_model_state_pre_hook


@cases(pipeline=PIPELINES, later_trials=(0, 1))
def check_only_the_first_rank_may_keep_a_finished_model(folder, pipeline, later_trials):
    accelerator = accelerate.Accelerator(cpu=True)
    layer = train_linear(accelerator, pipeline, 4, steps=1)[0]
    mean = average(flatten(layer)).float()
    if rank() > 0:
        layer = None
    accelerator.free_memory()
    for _ in range(later_trials):
        train_linear(accelerator, pipeline, 4)
    with mock.patch.object(accelerate.PartialState, "destroy_process_group"):
        accelerator.end_training()
    if layer is not None:
        torch.testing.assert_close(flatten(layer), mean)


def check_a_model_that_one_rank_keeps_takes_no_part_in_a_later_load(folder):
    accelerator = accelerate.Accelerator(cpu=True)
    layer = train_linear(accelerator, "int8", 4)[0]
    expected = flatten(layer)
    accelerator.save_state(str(folder))
    dist.barrier()
    if rank() > 0:
        layer = None
    accelerator.free_memory()
    loaded = accelerator.prepare(torch.nn.Linear(4, 4))
    accelerator.load_state(str(folder))
    torch.testing.assert_close(flatten(loaded), expected, rtol=0, atol=0)


def check_kept_models_share_one_collection(folder):
    accelerator, kept = accelerate.Accelerator(cpu=True), []
    for _ in range(TRIALS):
        kept.append(train_linear(accelerator, "int8", 4))
        accelerator.free_memory()
    with mock.patch("gc.collect") as collect:
        accelerator.free_memory()
    assert collect.call_count == 2  # accelerate's own, and ours


@cases(pipeline=PIPELINES, keeps_first=(False, True))
def check_a_second_trial_of_another_width_resumes(folder, pipeline, keeps_first):
    accelerator = accelerate.Accelerator(cpu=True)
    trials = [train_linear(accelerator, pipeline, 4)]
    if not keeps_first:
        trials.clear()
    accelerator.free_memory()
    layer, handle = train_linear(accelerator, pipeline, 6, steps=4)
    accelerator.save_state(str(folder))
    dist.barrier()
    expected = flatten(layer), flatten(handle.state)
    torch.nn.init.zeros_(layer.weight)
    accelerator.load_state(str(folder))
    assert handle.state["step"] == 4
    torch.testing.assert_close((flatten(layer), flatten(handle.state)), expected, rtol=0, atol=0)


def check_free_memory_in_mid_run_keeps_metrics_and_averaged_saves(folder):
    run, logs = Run("diloco"), []

    class Tracker:
        name = "list"

        def log(self, values, **_):
            logs.append(values)

    run.train(0, 2)
    run.accelerator.trackers, run.handle = [Tracker()], None
    run.accelerator.free_memory()
    weights = run.train(2, 5)
    assert not is_replicated(weights)
    run.accelerator.log({"loss": 1.0})
    assert rank() > 0 or logs[0]["ptcollect/bytes"] > 0
    run.accelerator.save_model(run.model, folder)
    dist.barrier()
    saved = Net()
    saved.load_state_dict(load_file(folder / "model.safetensors"))
    torch.testing.assert_close(flatten(saved), average(weights).float())


def check_an_accelerator_with_a_handle_can_be_pickled(folder):
    accelerator = accelerate.Accelerator(cpu=True)
    pc.integrations.accelerate.attach("int8", accelerator, accelerator.prepare(Net()))
    pickle.loads(pickle.dumps(accelerator)).save_state(str(folder))
    dist.barrier()
    assert not list(folder.glob("ptcollect*"))


@cases(pipeline=PIPELINES, reuses_callback=(False, True))
def check_the_trainer_frees_earlier_trials(folder, pipeline, reuses_callback):
    sweep, sync = Sweep(), transformers.SyncCallback(PIPELINES[pipeline]) if reuses_callback else pipeline

    class Observer(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, model, **kwargs):
            sweep.begin_trial(model)

    with count_collections():
        for _ in range(TRIALS):
            trainer_runs.make_trainer(folder, sync, Observer(), max_steps=1, save_strategy="no").train()
    assert sweep.counts == [0] * TRIALS


@cases(pipeline=PIPELINES, reuses_callback=(False, True))
def check_lightning_frees_earlier_trials(folder, pipeline, reuses_callback):
    sweep, shared = Sweep(), lightning.SyncCallback(PIPELINES[pipeline])

    class Observer(pl.Callback):
        def on_train_batch_start(self, trainer, module, *args):
            sweep.begin_trial(module)

    with count_collections():
        for _ in range(TRIALS):
            lightning_runs.fit(
                shared if reuses_callback else lightning.SyncCallback(PIPELINES[pipeline]), Observer(), max_steps=1
            )
    assert sweep.counts == [0] * TRIALS


def check_a_used_lightning_callback_is_pickled_without_a_warning(folder):
    """``ddp_spawn`` pickles the callbacks. Lightning links them to the module, whose class here needs cloudpickle."""
    callback = lightning.SyncCallback("int8")
    expected = lightning_runs.fit_weights(callback)
    assert torch.equal(lightning_runs.fit_weights(pickle.loads(cloudpickle.dumps(callback))), expected)
