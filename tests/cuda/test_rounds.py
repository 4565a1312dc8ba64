"""Tests `pc.rounds` with parameters on GPUs, using a real torchft lighthouse server on loopback."""

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.cuda.process_groups import run_on_gpus
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.elastic.cluster import MEAN, Cluster, list_events
from tests.elastic.conftest import cluster  # noqa: F401  (a fixture)

INT8 = pc.chain(pc.diloco(1, outer=pc.sgd(1.0)), pc.error_feedback(), pc.compress("int8"), pc.average())


def build_layer(value, device):
    model = torch.nn.Sequential(torch.nn.Linear(4, 4, bias=False), torch.nn.BatchNorm1d(4, affine=False)).to(device)
    model.weight = model[0].weight
    torch.nn.init.constant_(model.weight, value)
    return model


def check_members(rank, n, address, offload):
    device = torch.device("cuda", 0)
    for name, pipeline in {"mean": MEAN, "int8": INT8}.items():
        members = Cluster(address)
        first = members.add(build_layer(1.0, device), pipeline, offload=offload, run=name)
        second = members.add(build_layer(7.0, device), pipeline, offload=offload, run=name)  # it downloads the state
        assert list_events(second, "joined")
        assert members.train_round(1.0, 3.0) == pytest.approx([3.0, 3.0], abs=1e-3)
        assert members.train_round(-4.0, 2.0) == pytest.approx([2.0, 2.0], abs=1e-3)
        (anchor,) = first.rounds.state["diloco"]["anchor"].values()
        assert anchor.device.type == ("cpu" if offload else "cuda")
        first.rounds.close()
        second.rounds.close()
    if HAS_COUNTERS:
        assert read_counters()["nccl communicators"] == 0


@pytest.mark.parametrize("offload", [False, True])
def test_members_join_and_average_their_updates(cluster, offload):  # noqa: F811
    run_on_gpus(1, check_members, backend=None, address=cluster.address, offload=offload)


def check_islands(rank, n, address, offload):
    """Run elastic averaging between two replica groups of two GPUs, and return the distinct final weight values.

    In place of training, the first group adds 1 to its weights and the second group adds 2.
    """
    island, _ = dist.new_subgroups(2)
    model = torch.nn.parallel.DistributedDataParallel(build_layer(0.0, "cuda"), process_group=island)
    weight, events = model.module.weight.detach(), []
    options = {"every": 0.0, "island": island, "new": True, "offload": offload, "log": events.append}
    rounds = pc.rounds(MEAN, model, pc.lighthouse(address), **options)

    def finish_common_round():
        events.clear()
        while not (events and events[-1].get("peers") == 2):
            rounds.step(0.0)

    finish_common_round()
    weight.add_(rank // 2 + 1.0)
    rounds.step(1.0)
    finish_common_round()
    rounds.close()
    return weight.unique().tolist()


@pytest.mark.parametrize("offload", [False, True])
def test_multi_gpu_replica_groups_average_their_updates(cluster, offload):  # noqa: F811
    assert run_on_gpus(4, check_islands, address=cluster.address, offload=offload) == [[1.5]] * 4
