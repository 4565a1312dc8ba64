"""Tests unusual job setups and exits on GPUs: two GPUs per rank, a recreated group, and peers that die or exit."""

import atexit
import os
import signal

import pytest
import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc
from tests.adapters.replicas import build_diloco
from tests.cuda.process_groups import EAGER, HAS_LEGACY_NCCL, connect, run_on_gpus
from tests.cuda.standins import findings
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.cuda.training import (
    STEPS,
    TOLERANCES,
    attach_to_new_model,
    build_model,
    build_sgd,
    finish_training,
    gather_weights,
    measure_error,
    train,
    train_diloco_on_cpu,
    train_on_cpu,
)
from tests.gpu.devices import allow_aborts, needs_standins
from tests.support.platforms import KILLED


def check_two_gpus(rank, n, name):
    first, last = 2 * rank, 2 * rank + 1
    torch.cuda.set_device(first)
    dist.init_process_group("nccl", device_id=None if HAS_LEGACY_NCCL else first)
    with findings.capture("stray context"):  # torch's first copy between GPUs creates a context on each
        model = build_model().to(first)
        model[2].to(last)
    model[2].register_forward_pre_hook(lambda _, inputs: inputs[0].to(last))
    model.register_forward_hook(lambda _, inputs, output: output.to(first))
    # A group of nccl2 serves one GPU, so DDP cannot broadcast the weights of the other.
    model = nn.parallel.DistributedDataParallel(model, **({} if HAS_LEGACY_NCCL else {"init_sync": False}))
    optimizer = build_sgd(model)
    handle = pc.attach(build_diloco(2) if name == "diloco" else name, model, optimizer)
    train(model, optimizer, range(STEPS))
    expected = train_diloco_on_cpu([[0], [1]], STEPS) if name == "diloco" else train_on_cpu(n, STEPS)
    assert measure_error(finish_training(model, handle), expected) < TOLERANCES.get(name, 1e-5)
    dist.destroy_process_group()


@needs_standins("several GPUs")
@pytest.mark.parametrize("name", ["dense", "int8", "diloco"])
def test_a_model_can_span_two_gpus_of_a_rank(name):
    run_on_gpus(2, check_two_gpus, backend=None, environment=EAGER, name=name)


def check_two_groups(rank, n, folder):
    for index in range(2):
        connect(init_method=f"file://{folder}/store{index}", rank=rank, world_size=n)
        model, optimizer, _ = attach_to_new_model("ddp", "int8")
        train(model, optimizer, range(STEPS))
        assert measure_error(finish_training(model, None), train_on_cpu(n, STEPS)) < TOLERANCES["int8"]
        dist.destroy_process_group()
        if HAS_COUNTERS:
            assert read_counters()["nccl communicators alive"] == 0


def test_a_process_can_destroy_its_group_and_create_another(tmp_path):
    run_on_gpus(2, check_two_groups, backend=None, environment=EAGER, folder=tmp_path)


def check_killed_peer(rank, n):
    connect()
    model, optimizer, _ = attach_to_new_model("ddp", "int8")
    train(model, optimizer, range(2))
    torch.cuda.synchronize()
    if rank:
        os.kill(os.getpid(), signal.SIGKILL)
    allow_aborts()
    with pytest.raises(pc.PeerLostError, match="rank 1"):
        train(model, optimizer, [2])


def test_a_killed_peer_raises_in_the_next_step():
    run_on_gpus(2, check_killed_peer, backend=None, environment=EAGER, ends={1: KILLED}, may_abort=[0])


def exit_normally():
    """Run the `atexit` handlers and exit the process. A forked rank would otherwise exit without running them."""
    atexit._run_exitfuncs()
    os._exit(0)


def check_exit_without_destroy(rank, n):
    connect()
    model, optimizer, _ = attach_to_new_model("ddp", "dense")
    train(model, optimizer, range(STEPS))
    if rank:
        exit_normally()  # with the launches of its last step still queued
    assert measure_error(gather_weights(model), train_on_cpu(n, STEPS)) < TOLERANCES["dense"]


def test_a_rank_that_exits_without_destroying_its_group_completes_its_last_step():
    run_on_gpus(2, check_exit_without_destroy, backend=None, environment=EAGER, ends={1: 0})


def check_peer_out_of_memory(rank, n):
    connect()
    model, optimizer, _ = attach_to_new_model("ddp", "dense")
    train(model, optimizer, range(2))
    if rank:
        _, total_bytes = torch.cuda.mem_get_info()
        with pytest.raises(torch.OutOfMemoryError, match="CUDA out of memory"):
            torch.empty(2 * total_bytes, dtype=torch.uint8, device="cuda")
        exit_normally()
    allow_aborts()
    with pytest.raises(pc.PeerLostError, match="rank 1"):
        train(model, optimizer, [2])


def test_a_peer_that_runs_out_of_memory_and_exits_raises_in_the_next_step():
    run_on_gpus(2, check_peer_out_of_memory, backend=None, environment=EAGER, ends={1: 0}, may_abort=[0])
