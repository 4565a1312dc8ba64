"""Checks ptcollect with accelerate's `save_state` and `load_state`.

The cases include saving on the main process only, nodes without a shared disk, and an EMA of the weights.
"""

import gc

import accelerate
import pytest
import torch
import torch.distributed as dist
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import ptcollect as pc
from benchmarks.harness.trainers import rank
from tests.integrations.cases import (
    PIPELINES,
    Net,
    average,
    cases,
    flatten,
    gather,
    is_replicated,
    make_batch,
    record_warnings,
    use_own_disk,
)


class Run:
    def __init__(self, pipeline, register_ema=None, **project):
        configuration = accelerate.utils.ProjectConfiguration(**project)
        self.accelerator, self.net = accelerate.Accelerator(cpu=True, project_config=configuration), Net()
        self.ema = AveragedModel(self.net, multi_avg_fn=get_ema_multi_avg_fn(0.8))
        self.model, self.optimizer = self.accelerator.prepare(self.net, torch.optim.AdamW(self.net.parameters(), 0.03))
        if register_ema == "before_attach":
            self.accelerator.register_for_checkpointing(self.ema)
        self.handle = pc.integrations.accelerate.attach(PIPELINES[pipeline], self.accelerator, self.model)
        if register_ema == "after_attach":
            self.accelerator.register_for_checkpointing(self.ema)

    def train(self, start, stop):
        for step in range(start, stop):
            self.accelerator.backward(self.model(make_batch(step))["loss"])
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.ema.update_parameters(self.net)
        return flatten(self.net)

    def copy_values(self):
        moments = self.optimizer.state_dict()["state"]
        return {"weights": flatten(self.net), "optimizer": flatten(moments), "state": flatten(self.handle.state)}


def check_ddp_is_switched_off_after_gc_freeze(folder):
    """Check that after `gc.freeze()`, `attach` needs the model argument and then disables DDP's all-reduce.

    This must run first: after one call, ptcollect registers each DDP model when it is constructed.
    """
    accelerator, net = accelerate.Accelerator(cpu=True), torch.nn.Linear(1, 1)
    model, _ = accelerator.prepare(net, torch.optim.SGD(net.parameters()))
    gc.freeze()
    with pytest.raises(ValueError, match=r"after gc.freeze\(\); pass the model"):
        pc.integrations.accelerate.attach("diloco", accelerator)
    pc.integrations.accelerate.attach("diloco", accelerator, model)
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
