"""A small run under accelerate, with an EMA of its weights."""

import accelerate
import torch
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import ptcollect as pc
from tests.integrations.cases import PIPELINES, Net, flatten, make_batch


class Run:
    def __init__(self, pipeline, register_ema=None, **project):
        configuration = accelerate.utils.ProjectConfiguration(**project)
        self.accelerator, self.net = accelerate.Accelerator(cpu=True, project_config=configuration), Net()
        self.ema = AveragedModel(self.net, multi_avg_fn=get_ema_multi_avg_fn(0.8))
        self.model, self.optimizer = self.accelerator.prepare(self.net, torch.optim.AdamW(self.net.parameters(), 0.03))
        if register_ema == "before_attach":
            self.accelerator.register_for_checkpointing(self.ema)
        pipeline = PIPELINES.get(pipeline, pipeline)
        self.handle = pc.integrations.accelerate.attach(pipeline, self.accelerator, self.model)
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
