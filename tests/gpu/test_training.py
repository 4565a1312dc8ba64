"""Tests that GPU training with ptcollect matches plain DDP in several training setups."""

import copy
import warnings

import pytest
import torch
from torch import nn

import ptcollect as pc
from ptcollect.foundation.leaves.traced import split_tensors
from ptcollect.measure.codecs import measure_codecs
from ptcollect.measure.pipelines import measure_pipelines
from tests.adapters import replicas
from tests.adapters import test_setups as setups
from tests.gpu.devices import DEVICE, EMULATED, IS_REAL_GPU, enter_new_stream, reuses_ranks, run_on_device

pytestmark = reuses_ranks
# The emulation cannot pickle its storages. The last row uses find_unused_parameters.
SELECTION = (setups.accumulation, setups.fp16_with_a_loss_scaler, setups.checkpointed_activations, setups.experts)
EMULATED_CASES = [(row, [sync]) for row, sync in zip(SELECTION, [*setups.SYNCS] * 2, strict=False)]


def check_setup(rank, n, row, syncs):
    setups.DEVICE = DEVICE
    for sync in syncs:
        setups.test_all_sync_methods_agree_bitwise_and_stay_close_to_plain_ddp(rank, n, row, sync)


@pytest.mark.parametrize(
    ("row", "syncs"), EMULATED_CASES if EMULATED else [(row, [*setups.SYNCS]) for row in setups.ROWS]
)
def test_each_training_setup_on_a_device_matches_plain_ddp(row, syncs):
    run_on_device(2, check_setup, row=row, syncs=syncs)


def check_adapters(rank, n):
    warnings.filterwarnings("ignore", "The AccumulateGrad node's stream")  # plain DDP warns too
    torch.manual_seed(0)
    width = 1000 if IS_REAL_GPU else 8
    model = nn.Sequential(*[nn.Linear(width, width) for _ in range(4)])
    mean, results = pc.chain(pc.bucketize(4 * width**2), pc.ring_reduce()), []
    x = torch.randn(16, width, generator=torch.Generator().manual_seed(rank)).to(DEVICE)
    if IS_REAL_GPU:  # it communicates inside backward, and has no CPU kernels
        model.append(nn.SyncBatchNorm(width))
    for adapter in ("plain", "hook", "hook without module", "attach"):
        net = copy.deepcopy(model).to(DEVICE)
        optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
        if adapter == "attach":
            pc.attach(mean, net, optimizer)
        else:
            with enter_new_stream():  # as Lightning does
                net = nn.parallel.DistributedDataParallel(net, bucket_cap_mb=4e-6 * width**2)
                torch.zeros(1, device=DEVICE).item()  # waits for the stream
        if adapter.startswith("hook"):
            net.register_comm_hook(None, pc.as_ddp_hook(mean, net if adapter == "hook" else None))
        for _ in range(3):
            optimizer.zero_grad()
            net(x).square().mean().backward()
            optimizer.step()
        results.append([param.detach().cpu() for param in net.parameters()])
        torch.testing.assert_close(results[-1], results[0], rtol=1e-4, atol=1e-5)


def test_hook_and_attach_match_plain_ddp_when_ddp_is_built_in_a_side_stream():
    run_on_device(2, check_adapters)


def take_step(model, optimizer, step, rank):
    x = replicas.make_batch(model, step, rank).to(next(model.parameters()).device)
    model.zero_grad()
    (model(x) - x - rank).square().mean().backward()
    optimizer.step()


def check_offload(rank, n):
    reference = replicas.Reference(n, 2, replicas.OUTER_LR).train(range(6), take_step)
    for offload in (True, False):
        model = replicas.build_model().to(DEVICE)
        optimizer = replicas.build_sgd(model)
        handle = pc.attach(replicas.build_diloco(2), model, optimizer, offload=offload)
        replicas.train(model, optimizer, range(6), take_step)
        assert {x.device.type for x in split_tensors(handle.state)[0]} == {"cpu" if offload else DEVICE}
        replicas.assert_close([param.detach().cpu() for param in model.parameters()], reference.models[rank])


def test_offloaded_diloco_keeps_its_state_on_the_cpu():
    run_on_device(2, check_offload)


def check_bench(rank, n):
    arguments = 1, lambda turns, _: turns, torch.device(DEVICE)
    _, ring = measure_pipelines({"ring": pc.ring_reduce()}, {"w": (6,)}, *arguments)
    assert (ring.failed, ring.sent_bytes, ring.off) == ("", [24, 24], 0)
    assert [speed.failed for speed in measure_codecs([pc.codecs.int8()], 1024, *arguments)] == [""] * 3


def test_bench_measures_on_the_device():
    run_on_device(2, check_bench)
