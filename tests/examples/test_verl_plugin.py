"""examples/verl_plugin.py on a small engine that follows verl's order. `make test-tools` runs verl's own engine."""

import runpy
import sys
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, set_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import ptcollect as pc
from tests.support.nodes import launch_as
from tests.support.platforms import needs_proc
from tests.support.ranks import on_ranks
from tests.support.releases import needs_fsdp2
from tests.support.scripts import EXAMPLES
from tests.support.traffic import STEPS, WARMUP, Meter, read_weights

pytestmark = [needs_proc, needs_fsdp2]

WIDTH, MICRO_BATCHES = 256, 2


@pytest.fixture(autouse=True)
def use_sockets(monkeypatch):
    monkeypatch.setenv("PTCOLLECT_SHARED_MEMORY", "0")


class Engine:
    """Shards a model whose weights only rank 0 has, and then loads them by a broadcast."""

    def __init__(self, mesh, forward_only):
        self.mesh, self.engine_config = mesh, SimpleNamespace(forward_only=forward_only)
        self._build_model_optimizer()

    def _build_model_optimizer(self):
        torch.manual_seed(0)
        with torch.device("meta" if dist.get_rank() else "cpu"):
            model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.LogSoftmax(-1))
        weights = model.state_dict()
        for module in (model[0], model):
            fully_shard(module, mesh=self.mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
        if dist.get_rank():
            model.to_empty(device="cpu")
        set_model_state_dict(model, weights, options=StateDictOptions(full_state_dict=True, broadcast_from_rank0=True))
        self.module = model
        self.optimizer = None if self.engine_config.forward_only else torch.optim.SGD(model.parameters(), lr=0.1)


def load_plugin():
    """Return a subclass of `Engine` that the plugin has patched."""
    engine_type = type("FSDPEngine", (Engine,), {})
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "verl.workers.engine", SimpleNamespace(FSDPEngine=engine_type))
        runpy.run_path(str(EXAMPLES / "verl_plugin.py"))
    return engine_type


def train(engine, defers_sync):
    """Return the bytes that all ranks send in a step, and the change of the weights."""
    model, meter = engine.module, Meter()
    initial_weights = read_weights(model)
    torch.manual_seed(1 + dist.get_rank())
    for _ in range(STEPS):
        batches, advantages = torch.randn(2, MICRO_BATCHES, 4, WIDTH)
        with torch.no_grad():
            old_log_probs = [model(batch) for batch in batches]
        model.reshard()
        for index, batch in enumerate(batches):
            model.set_requires_gradient_sync(not defers_sync or index == MICRO_BATCHES - 1)
            (-(model(batch) - old_log_probs[index]).exp() * advantages[index]).mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        engine.optimizer.step()
        engine.optimizer.zero_grad()
        model.cpu()
        meter.record_step()
    return meter.sum_bytes() / (STEPS - WARMUP), read_weights(model) - initial_weights


@on_ranks(4, defers_sync=[False, True])
def test_the_plugin_compresses_and_trains_like_the_unchanged_job(rank, n, defers_sync):
    with launch_as({"LOCAL_WORLD_SIZE": "1", "LOCAL_RANK": "0"}, "aabb"[rank]):
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("ddp", "fsdp"))
        engine_type = load_plugin()
        with mock.patch.object(pc, "attach", side_effect=AssertionError("attached to the reference model")):
            engine_type(mesh, forward_only=True)
        stock_sent, expected = train(Engine(mesh, forward_only=False), defers_sync)
        sent, update = train(engine_type(mesh, forward_only=False), defers_sync)
    # In each synchronization, each of 2 machines sends 1 byte per parameter in place of 4.
    sync_count = 1 if defers_sync else MICRO_BATCHES
    assert (stock_sent - sent) / update.numel() == pytest.approx(sync_count * 2 * 3, rel=0.03)
    assert 0 < (update - expected).norm() / expected.norm() < 0.02
