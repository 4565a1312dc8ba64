"""Checks what an error in a Trainer leaves: the saves that were requested, and a model without an attachment."""

import signal
from contextlib import suppress

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
import transformers

from ptcollect.integrations import lightning
from ptcollect.integrations.transformers import SyncCallback, find_checkpoint
from tests.integrations import lightning_runs
from tests.integrations.cases import PIPELINES, Net, cases, flatten, is_replicated, make_batch, record_warnings
from tests.integrations.trainer_runs import call_on, make_trainer, train, train_uninterrupted

ERRORS = {"memory": torch.OutOfMemoryError, "interrupt": KeyboardInterrupt}


@cases(pipeline=PIPELINES, caller=("callback", "signal handler"))
def check_a_postponed_save_is_written_if_its_caller_exits(folder, pipeline, caller):
    def save_and_exit(*_):
        trainer._save_checkpoint(trainer.model, None)
        raise SystemExit("preempted")

    request = save_and_exit if caller == "callback" else lambda: signal.raise_signal(signal.SIGUSR1)
    stop = call_on("on_pre_optimizer_step", lambda step, _: step == 4 and request())
    trainer = make_trainer(folder, pipeline, stop, save_strategy="no")
    previous = signal.signal(signal.SIGUSR1, save_and_exit)
    with pytest.raises(SystemExit, match="preempted"), record_warnings("the ranks have not averaged"):
        trainer.train()
    signal.signal(signal.SIGUSR1, previous)
    assert find_checkpoint(folder) == str(folder / "checkpoint-4")
    resumed = train(make_trainer(folder, pipeline, save_strategy="no"), True)
    # The residual already holds the error of the fifth gradient, which is computed again.
    torch.testing.assert_close(resumed, train_uninterrupted(pipeline), rtol=0, atol=0.01 * (pipeline == "int8"))


def fail_in(model, place, error):
    """Make the next step of `model` raise, and return the hook."""

    def fail(*_):
        raise error("failed")

    return model.register_forward_hook(fail) if place == "forward" else next(model.parameters()).register_hook(fail)


@cases(first=("sqrt8", *PIPELINES), second=("off", "diloco"), error=ERRORS, place=("forward", "backward"))
def check_a_new_trainer_takes_the_model_of_one_that_has_raised(folder, first, second, error, place):
    failed = make_trainer(folder, first, save_strategy="no")
    hook = fail_in(failed.model, place, ERRORS[error])
    with pytest.raises(ERRORS[error], match="failed"):
        failed.train()
    hook.remove()
    data, sync = failed.train_dataset, SyncCallback(PIPELINES.get(second, second))
    trainer = transformers.Trainer(failed.model, failed.args, None, data, callbacks=[sync])
    trainer.remove_callback(transformers.PrinterCallback)
    assert torch.equal(train(trainer), train_uninterrupted(second))


@cases(pipeline=("sqrt8", "int8"), second=("off", "sqrt8"))
def check_an_error_between_two_buckets_leaves_no_call_behind(folder, pipeline, second):
    def arm(step, _):
        if step == 3:
            hooks.append(fail_in(failed.model, "backward", torch.OutOfMemoryError))

    first = f"chain({'error_feedback(), ' * (pipeline == 'int8')}bucketize('64B'), compress('{pipeline}'), average())"
    failed, hooks = make_trainer(folder, first, call_on("on_step_begin", arm), ddp_bucket_cap_mb=0), []
    with pytest.raises(torch.OutOfMemoryError, match="failed"):
        failed.train()
    hooks[0].remove()
    failed.model.load_state_dict(Net().state_dict())
    trainer = transformers.Trainer(
        failed.model, failed.args, None, failed.train_dataset, callbacks=[SyncCallback(second)]
    )
    trainer.remove_callback(transformers.PrinterCallback)
    assert torch.equal(train(trainer), train_uninterrupted(second))


def make_lightning_trainer(sync):
    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    return pl.Trainer(
        accelerator="cpu", devices=2, max_epochs=2, callbacks=[sync], enable_model_summary=False, **options
    )


@cases(first=("sqrt8", *PIPELINES), second=("off", "diloco"), place=("forward", "backward"))
def check_a_new_lightning_trainer_takes_the_model_of_one_that_has_raised(folder, first, second, place):
    first, second = (PIPELINES.get(each, each) for each in (first, second))
    module, batches = lightning_runs.make_module(pl), torch.stack([make_batch(step) for step in range(4)])
    hook, failed = fail_in(module.net, place, torch.OutOfMemoryError), lightning.SyncCallback(first)
    with pytest.raises(torch.OutOfMemoryError, match="failed"):
        make_lightning_trainer(failed).fit(module, batches)
    hook.remove()
    make_lightning_trainer(lightning.SyncCallback(second)).fit(module, batches)
    assert torch.equal(flatten(module), lightning_runs.fit_weights(lightning.SyncCallback(second)))


@cases(pipeline=PIPELINES)
def check_a_shared_callback_forgets_a_trial_that_failed_in_its_first_step(folder, pipeline):
    sync, module = lightning.SyncCallback(PIPELINES[pipeline]), lightning_runs.make_module(pl)
    module.net.layers[2] = torch.nn.Linear(8, 3)  # its output does not fit the loss
    with suppress(RuntimeError):
        make_lightning_trainer(sync).fit(module, make_batch(0)[None])
    dist.barrier()
    final = lightning_runs.fit_weights(sync)
    assert is_replicated(final)
    assert torch.equal(final, lightning_runs.fit_weights(lightning.SyncCallback(PIPELINES[pipeline])))
