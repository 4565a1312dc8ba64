"""Tests of builds of torch that CI cannot install: Apple's, NVIDIA's prereleases, early XCCL, and 2.7.0."""

import threading
import warnings
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.torch_version import TorchVersion

import ptcollect as pc
from ptcollect.engine.call.metrics import Meter, WaitTimer
from ptcollect.engine.distributed import communicator
from ptcollect.engine.distributed.streams import SideStreams
from ptcollect.foundation.leaves import events
from ptcollect.foundation.torch_internals import groups
from ptcollect.measure.devices import get_device_id
from tests.adapters.replicas import build_model, build_sgd, train
from tests.elastic.test_rounds import Alone
from tests.support import scripts
from tests.support.ranks import on_ranks

MPS = torch.device("mps", 0)
WITHOUT_ACCELERATOR = """
import torch
del torch.accelerator
try:
    import ptcollect
except ImportError as error:
    print(error)
"""


def test_mps_gets_no_streams_although_torch_2_16_has_their_class():
    meter, stream = Meter(), object()
    with (
        mock.patch.multiple(torch.mps, create=True, Stream=object, current_stream=lambda: None),
        mock.patch.object(torch.accelerator, "current_stream", return_value=stream),
    ):
        WaitTimer(meter, MPS).stop()
        assert SideStreams().select([MPS]) == []
        assert events.get_current_stream(MPS) is stream
        assert events.has_streams(torch.device("cuda", 0))
    assert 0 <= meter.seconds_exposed < 100  # by the host's clock


def test_a_prerelease_without_torch_accelerator_gets_an_error_that_names_it():
    assert "needs torch.accelerator" in scripts.run("-c", WITHOUT_ACCELERATOR)


@pytest.mark.parametrize("has_options", [False, True])
def test_xccl_without_options_of_its_own_falls_back_to_the_host(has_options):
    base = type("Backend", (), {"Options": object})
    xccl = type("ProcessGroupXCCL", (base,), {"Options": object} if has_options else {})
    with mock.patch.object(dist, "ProcessGroupXCCL", xccl, create=True):
        assert groups.is_supported_backend("xccl") == has_options


@pytest.mark.parametrize(("version", "is_passed"), [("2.6.0+cu124", True), ("2.7.0+cu126", False), ("2.7.1", True)])
def test_the_commands_pass_no_device_id_where_it_can_hang_nccl(version, is_passed):
    with mock.patch.object(torch, "__version__", TorchVersion(version)):
        assert get_device_id("cuda:1") == (torch.device("cuda", 1) if is_passed else None)


@on_ranks(2, wrapper=["plain", "ddp"])
def test_on_mps_gradients_are_sent_after_backward_and_on_its_thread(rank, n, wrapper):
    log = []

    @pc.transform
    async def note_thread(tree, reduce):
        log.append(threading.get_ident())
        return await reduce(tree)

    model = torch.nn.Sequential(torch.nn.Linear(1, 1, bias=False), torch.nn.Linear(1, 1, bias=False))
    for layer in model:
        torch.nn.init.ones_(layer.weight)
        layer.weight.register_hook(lambda _: log.append("gradient"))
    trained = DistributedDataParallel(model) if wrapper == "ddp" else model
    with mock.patch.object(communicator, "_find_devices", return_value={MPS}):
        handle = pc.attach(pc.chain(note_thread(), pc.ring_reduce()), trained)
        for _ in range(2):
            log.clear()
            model.zero_grad()
            trained(torch.tensor([float(rank)])).sum().backward()
            assert log[:2] == ["gradient", "gradient"]
            assert set(log[2:]) == {threading.get_ident()}
            assert [layer.weight.grad.item() for layer in model] == [0.5, 0.5]
        handle.remove()


@on_ranks(2)
def test_on_mps_start_runs_on_the_calling_thread_and_background_rounds_raise(rank, n):
    threads = []

    @pc.transform
    async def note_thread(tree, reduce):
        threads.append(threading.get_ident())
        return await reduce(tree)

    model = build_model()
    optimizer = build_sgd(model)
    handle = pc.attach(pc.chain(pc.streaming_diloco(2, fragments=1, delay=1), pc.average()), model, optimizer)
    with mock.patch.object(communicator, "_find_devices", return_value={MPS}):
        mean, _ = pc.chain(note_thread(), pc.ring_reduce()).start(torch.tensor(float(rank))).wait()
        assert (mean.item(), threads) == (0.5, [threading.get_ident()])
        with pytest.raises(pc.PipelineError, match="MPS does not allow; pass offload=True, or delay=0"):
            train(model, optimizer, range(3))
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".* that the ranks have not averaged")
        handle.remove()


def test_on_mps_elastic_rounds_need_offload():
    pipeline = pc.chain(pc.diloco(1), pc.ring_reduce())
    with mock.patch.object(torch.Tensor, "is_mps", new=True):
        with pytest.raises(pc.PipelineError, match="MPS does not allow; pass offload=True"):
            pc.rounds(pipeline, build_model(), Alone(), every=60.0, new=True)
        pc.rounds(pipeline, build_model(), Alone(), every=60.0, new=True, offload=True).close()
