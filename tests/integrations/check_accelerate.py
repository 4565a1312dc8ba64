"""Checks ptcollect with accelerate's `save_state` and `load_state`.

The cases include saving on the main process only, nodes without a shared disk, and an EMA of the weights.
"""

import gc
from contextlib import nullcontext
from unittest import mock

import accelerate
import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from benchmarks.harness.trainers import rank
from tests.integrations.accelerate_runs import Run
from tests.integrations.cases import (
    PIPELINES,
    average,
    cases,
    flatten,
    gather,
    is_replicated,
    record_warnings,
    use_own_disk,
)
from tests.support.pages import DOCS, read_blocks


def check_ddp_is_switched_off_after_gc_freeze(folder):
    """Check that after `gc.freeze()`, `attach` finds the prepared model and disables DDP's all-reduce.

    This must run first: after one call, ptcollect registers each DDP model when it is constructed.
    """
    accelerator, net = accelerate.Accelerator(cpu=True), torch.nn.Linear(1, 1)
    model, _ = accelerator.prepare(net, torch.optim.SGD(net.parameters()))
    gc.freeze()
    pc.integrations.accelerate.attach("recipes.diloco()", accelerator)
    model(torch.tensor([1.0 + rank()])).backward()
    assert net.weight.grad == 1 + rank()


@cases(pipeline=PIPELINES)
def check_the_main_process_saves_alone(folder, pipeline):
    run = Run(pipeline)
    run.train(0, 4)
    first, second = gather(run.copy_values())
    differing = {name for name in first if not torch.equal(first[name], second[name])}
    assert differing == ({"state"} if pipeline == "int8" else {"weights", "optimizer"})
    if run.accelerator.is_main_process:
        run.accelerator.save_state(str(folder))
    dist.barrier()

    resumed = Run(pipeline)
    with record_warnings("only the first of 2 ranks saved the checkpoint of step 4") as caught:
        resumed.accelerator.load_state(str(folder))
        values = resumed.copy_values()
        assert resumed.handle.state["step"] == 4
        assert is_replicated(resumed.train(4, 6)), "step 6 is a round"
    assert gather(len(caught)) == [0, 1]
    if pipeline == "int8" and rank() > 0:
        first["state"].zero_()
    torch.testing.assert_close(values, first, rtol=0, atol=0)


@cases(pipeline=PIPELINES)
def check_separate_disks_resume_exactly(folder, pipeline):
    with use_own_disk(folder):
        run = Run(pipeline, save_on_each_node=True)
        run.train(0, 4)
        run.accelerator.save_state("state")
        expected = run.train(4, 8)
        resumed = Run(pipeline, save_on_each_node=True)
        resumed.accelerator.load_state("state")
        assert torch.equal(resumed.train(4, 8), expected)


@cases(registered=("before_attach", "after_attach"))
def check_a_registered_ema_resumes_and_ends_averaged(folder, registered):
    run = Run("diloco", registered)
    run.train(0, 4)
    run.accelerator.save_state(str(folder))
    run.train(4, 8)
    assert not is_replicated(flatten(run.ema))

    resumed = Run("diloco", registered)
    resumed.accelerator.load_state(str(folder))
    resumed.train(4, 8)
    assert torch.equal(flatten(resumed.ema), flatten(run.ema))
    resumed.handle.finish()
    assert is_replicated(flatten(resumed.ema))
    torch.testing.assert_close(flatten(resumed.ema), average(flatten(run.ema)).float())


WRONG_ENDINGS = ("save", "checkpoint and save", "EMA and save")
RIGHT_ENDINGS = (
    "finish and save",
    "save at a round",
    "save and save_model",
    "checkpoint",
    "own checkpoint",
    "EMA",
    "load",
)


@cases(ending=WRONG_ENDINGS + RIGHT_ENDINGS)
def check_end_training_raises_only_after_a_save_of_one_ranks_model(folder, ending):
    run = Run("diloco")
    accelerator, actions = run.accelerator, ending.split(" and ")
    accelerator.register_save_state_pre_hook(lambda *_: run.net.state_dict())  # as the scripts of diffusers do
    for step in range(6 if ending == "save at a round" else 5):
        run.train(step, step + 1)
        if "EMA" in actions:
            run.net.state_dict()
    for action in actions:
        if action == "checkpoint":
            accelerator.save_state(str(folder))
        elif action == "own checkpoint":
            run.net.state_dict()
            run.handle.state_dict()
        elif action == "load":  # safetensors' loader takes a state dict to compare the keys
            run.net.load_state_dict(run.net.state_dict())
        elif action == "finish":
            run.handle.finish()
        elif action == "save_model":
            accelerator.save_model(run.model, str(folder))
        elif action != "EMA" and accelerator.is_main_process:
            accelerator.unwrap_model(run.model).state_dict()
    expectation = nullcontext()
    if ending in WRONG_ENDINGS and rank() == 0:
        expectation = pytest.raises(pc.PipelineError, match=r"holds one rank's model. Call handle.finish\(\) on all")
    with mock.patch.object(type(accelerator.state), "destroy_process_group") as destroy, expectation:
        accelerator.end_training()
    destroy.assert_called_once()
    assert is_replicated(flatten(run.net))


def check_the_recipe_without_save_state_resumes_and_saves_the_mean(folder):
    save, load, end = (block.text for block in read_blocks(DOCS / "jobs.md", "py")[3:6])
    folder.mkdir(exist_ok=True)
    whole, resumed = Run("diloco"), Run("diloco")
    names = {"torch": torch, "path": folder / "run.pt"}
    whole.train(0, 4)
    exec(save, vars(whole) | names)
    expected = whole.train(4, 8)
    dist.barrier()
    exec(load, vars(resumed) | names)
    assert torch.equal(resumed.train(4, 8), expected)
    dist.barrier()
    with mock.patch.object(type(resumed.accelerator.state), "destroy_process_group"):
        exec(end, vars(resumed) | names)
    dist.barrier()
    torch.testing.assert_close(flatten(list(torch.load(folder / "run.pt").values())), average(expected).float())
