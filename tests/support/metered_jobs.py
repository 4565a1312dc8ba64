"""A small job with a frozen layer under each adapter, for tests of the metrics."""

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc

WIDTH = 128
GRADIENT_BYTES = 2 * 4 * WIDTH**2
ADAPTERS = ("hook", "hook without module", "plain", "ddp", "fsdp", "hsdp")


def build_model():
    torch.manual_seed(0)
    model = nn.Sequential(*[nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(3)])
    model[0].requires_grad_(False)
    torch.manual_seed(1 + dist.get_rank())
    return model


class Job:
    def __init__(self, adapter, pipeline, model=None, **options):
        self.layers = model = model or build_model()
        if adapter in ("fsdp", "hsdp"):
            n = dist.get_world_size()
            shape, names = ((n,), ("shard",)) if adapter == "fsdp" else ((2, n // 2), ("replicate", "shard"))
            mesh = init_device_mesh("cpu", shape, mesh_dim_names=names)
            for module in (*model, model):
                fully_shard(module, mesh=mesh)
        elif adapter != "plain":
            model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.01)
        self.model, self.optimizer = model, torch.optim.SGD(model.parameters(), 0.01)
        if adapter.startswith("hook"):
            self.handle = pc.as_ddp_hook(pipeline, model if adapter == "hook" else None)
            model.register_comm_hook(None, self.handle)
        else:
            self.handle = pc.attach(pipeline, model, self.optimizer, **options)

    def train(self, steps):
        """Take `steps` steps, and return the handle's metrics."""
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.model(torch.randn(2, WIDTH, dtype=self.layers[0].weight.dtype)).square().mean().backward()
            self.optimizer.step()
        return self.handle.metrics()
