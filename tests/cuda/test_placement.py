"""Tests that ptcollect creates communicators on the GPU that holds the tensors, whatever RANK and LOCAL_RANK are."""

import os

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.cuda.process_groups import EAGER, needs_nccl2
from tests.cuda.standins import findings
from tests.cuda.standins.counters import list_contexts
from tests.cuda.test_commands import ENVIRONMENT, run_command
from tests.cuda.training import STEPS, TOLERANCES, measure_error, train_new_model, train_on_cpu
from tests.gpu.devices import needs_standins
from tests.support import ranks

pytestmark = needs_standins("several GPUs")


def run_on_nodes(function, gpus_by_node, **arguments):
    """Run ``function(rank, n, gpu, **arguments)`` with one rank per GPU index listed in `gpus_by_node`.

    Each emulated node has four GPUs.
    """
    places = [(node, index, gpu) for node, gpus in enumerate(gpus_by_node) for index, gpu in enumerate(gpus)]
    try:
        ranks.run(len(places), run_rank, {"function": function, "places": places, **arguments}, group=False, new=True)
    finally:
        ranks.discard(len(places))


def run_rank(rank, n, function, places, has_local_rank, **arguments):
    node, local_rank, gpu = places[rank]
    os.environ.update(EAGER, GROUP_RANK=str(node), NCCL_HOSTID=f"node {node}", LOCAL_RANK=str(local_rank))
    del os.environ["LOCAL_WORLD_SIZE"]
    if not has_local_rank:
        del os.environ["LOCAL_RANK"]
    torch.cuda.set_device(gpu)
    function(rank, n, gpu, **arguments)
    if dist.is_initialized():
        dist.destroy_process_group()


def check_training(rank, n, gpu, backend, has_device_id, groups):
    dist.init_process_group(backend, device_id=torch.device("cuda", gpu) if has_device_id else None)
    for group in groups:
        assert measure_error(train_new_model("ddp", "int8", group=group), train_on_cpu(n, STEPS)) < TOLERANCES["int8"]
    assert list_contexts() == [gpu]


@pytest.mark.parametrize(
    ("gpus_by_node", "backend", "has_local_rank", "has_device_id", "groups"),
    [
        pytest.param([[0, 1], [0, 1]], "nccl", True, False, [None, "nodes"], id="partly used, only set_device"),
        pytest.param([[3, 2], [1, 0]], "cpu:gloo,cuda:nccl", False, True, [None, "nodes"], id="no LOCAL_RANK"),
        pytest.param([[0], [0, 1]], "nccl", True, False, [None], id="unequal, only set_device"),
        pytest.param([[2, 3], [1]], "nccl-lazy", True, True, [None], id="unequal, other GPUs", marks=needs_nccl2),
    ],
)
def test_a_rank_uses_only_its_own_gpu(gpus_by_node, backend, has_local_rank, has_device_id, groups):
    options = {"backend": backend, "has_local_rank": has_local_rank, "has_device_id": has_device_id, "groups": groups}
    run_on_nodes(check_training, gpus_by_node, **options)


def check_wrong_guess(rank, n, gpu):
    with findings.capture("stray context"):  # nccl2 ignores `set_device`
        dist.init_process_group("nccl")
    assert pc.ring_reduce()(torch.full((5,), float(rank), device=gpu)).tolist() == [0.5] * 5


def test_a_collective_runs_on_its_tensors_gpu_even_if_torch_chose_another():
    run_on_nodes(check_wrong_guess, [[2, 3]], has_local_rank=True)


def check_command(rank, n, gpu, command):
    os.environ.update(ENVIRONMENT)
    run_command(rank, n, command.split())
    assert list_contexts() == [gpu]


@pytest.mark.parametrize(
    "command",
    ["doctor --timeout 60", "bench --sizes 64KiB --codec-size 64KiB --repeats 1 --pipelines dense --codecs int8"],
    ids=["doctor", "bench"],
)
def test_a_command_uses_the_first_gpu_of_each_node_without_local_rank(command):
    run_on_nodes(check_command, [[0], [0]], has_local_rank=False, command=command)
