"""Tests how ranks are grouped into nodes from the launchers' environment variables, in the world and in subgroups."""

import itertools
import os
from dataclasses import astuple
from types import SimpleNamespace

import pytest

from ptcollect.commands.diagnostics.agreement import check_nodes
from ptcollect.engine.distributed.nodes import group_by_node, read_placement
from tests.support.nodes import launch_as


def count_locally(hosts, rank, *sizes):
    """Return the ``LOCAL_RANK`` and ``LOCAL_WORLD_SIZE`` environment variables for `rank`, given each rank's host.

    `sizes` names additional variables that are also set to the local world size.
    """
    count = hosts.count(hosts[rank])
    return {"LOCAL_RANK": hosts[:rank].count(hosts[rank])} | dict.fromkeys(("LOCAL_WORLD_SIZE", *sizes), count)


LAUNCHES = {  # the hosts, the variables of a rank, and the expected nodes
    "no variables": ("abbcab", lambda hosts, rank: {}, "abbcab"),
    "a stale node number": ("aaabbb", lambda hosts, rank: {"SLURM_NODEID": 0, "NODE_RANK": 0}, "aaabbb"),
    "torchrun agents on one host": (
        "aaaaaa",
        lambda hosts, rank: {"GROUP_RANK": int(rank > 0), "LOCAL_WORLD_SIZE": 5 if rank else 1},
        "abbbbb",
    ),
    "emulated": ("aaaaaa", lambda hosts, rank: {"LOCAL_WORLD_SIZE": 2}, "aabbcc"),
    "emulated, with a short node": ("aaaaa", lambda hosts, rank: {"LOCAL_WORLD_SIZE": 3}, "aaabb"),
    "emulated on two hosts": ("aaaabbbb", lambda hosts, rank: {"LOCAL_WORLD_SIZE": 2}, "aabbccdd"),
    "emulated, local ranks by node": (
        "aaaaaa",
        lambda hosts, rank: {"LOCAL_WORLD_SIZE": 3, "LOCAL_RANK": rank % 3},
        "aaabbb",
    ),
    "emulated, local ranks by host": (
        "aaaaaa",
        lambda hosts, rank: {"LOCAL_WORLD_SIZE": 3, "LOCAL_RANK": rank},
        "aaabbb",
    ),
    "emulated, one visible device": ("aaaaaa", lambda hosts, rank: {"LOCAL_WORLD_SIZE": 3, "LOCAL_RANK": 0}, "aaabbb"),
    "emulated in a Slurm job": ("aaaaaa", lambda hosts, rank: {"LOCAL_WORLD_SIZE": 2, "SLURM_NODEID": 0}, "aabbcc"),
    "emulated under mpirun": (
        "aaaaaa",
        lambda hosts, rank: {"LOCAL_WORLD_SIZE": 2, "OMPI_COMM_WORLD_LOCAL_SIZE": 6},
        "aabbcc",
    ),
    "cyclic": ("abab", count_locally, "abab"),
    "cyclic under MPICH": ("abcabc", lambda hosts, rank: count_locally(hosts, rank, "MPI_LOCALNRANKS"), "abcabc"),
    "cyclic under srun": (
        "abcabc",
        lambda hosts, rank: {"LOCAL_WORLD_SIZE": 2, "SLURM_STEP_TASKS_PER_NODE": "2(x3)", "SLURM_NODEID": rank % 3},
        "abcabc",
    ),
    "unequal": ("abbbcc", count_locally, "abbbcc"),
    "unequal under Ray": (
        "abbb",
        lambda hosts, rank: {"NODE_RANK": "0111"[rank], "LOCAL_WORLD_SIZE": "1333"[rank]},
        "abbb",
    ),
}


def place_ranks(hosts, read_variables):
    placements = []
    for rank, host in enumerate(hosts):
        with launch_as({name: str(value) for name, value in read_variables(hosts, rank).items()}, host):
            placements.append(read_placement(os.environ))
    return placements


@pytest.mark.parametrize("launch", LAUNCHES)
def test_node_grouping_in_every_subgroup_is_consistent_with_the_world(launch):
    hosts, read_variables, nodes = LAUNCHES[launch]
    placements, world = place_ranks(hosts, read_variables), range(len(hosts))
    for group in (group for size in world for group in itertools.combinations(world, size + 1)):
        found = group_by_node({rank: placements[rank] for rank in group})
        expected = {tuple(other for other in group if nodes[other] == nodes[rank]) for rank in group}
        assert {tuple(group[index] for index in node) for node in found.ranks} == expected


def test_a_stale_node_rank_variable_does_not_override_local_world_size():
    placements = place_ranks("aaaa", lambda hosts, rank: {"NODE_RANK": 0, "LOCAL_WORLD_SIZE": 2})
    assert group_by_node(dict(enumerate(placements))).ranks == ((0, 1), (2, 3))


def test_machines_with_one_host_name_differ_by_their_boot_ids(monkeypatch):
    placements = {}
    for rank, boot_id in enumerate("aab"):
        with monkeypatch.context() as patch:
            patch.setattr("pathlib.Path.read_text", lambda _, text=boot_id: text)
            placements[rank] = read_placement({"GROUP_RANK": "0"})
    assert group_by_node(placements).ranks == ((0, 1), (2,))


@pytest.mark.parametrize(
    ("hosts", "read_variables", "count", "variable"),
    [
        ("aabb", lambda hosts, rank: {"LOCAL_WORLD_SIZE": 1, "LOCAL_RANK": 0}, 2, ""),
        ("abaa", lambda hosts, rank: {"LOCAL_WORLD_SIZE": 1, "SLURM_NODEID": 0}, 2, ""),
        ("aaaa", lambda hosts, rank: {"LOCAL_WORLD_SIZE": 1, "LOCAL_RANK": 0}, 4, ""),
        ("aabb", lambda hosts, rank: {"LOCAL_WORLD_SIZE": 2, "GROUP_RANK": rank // 2}, 2, ""),
        ("aabb", lambda hosts, rank: {"LOCAL_WORLD_SIZE": 1, "GROUP_RANK": rank}, 4, "GROUP_RANK"),
        ("aabb", lambda hosts, rank: {"SLURM_NODEID": rank}, 4, "SLURM_NODEID"),
        ("aaaabbbb", lambda hosts, rank: {"LOCAL_WORLD_SIZE": 2, "NODE_RANK": rank // 4}, 4, "LOCAL_WORLD_SIZE"),
    ],
)
def test_doctor_names_the_variable_that_divides_one_of_several_hosts(hosts, read_variables, count, variable):
    placements = enumerate(place_ranks(hosts, read_variables))
    (finding,) = check_nodes([SimpleNamespace(rank=rank, placement=each, launcher="Ray") for rank, each in placements])
    _, status, text, *_ = astuple(finding)
    assert text.startswith(f"{count} under Ray")
    assert status == ("warning" if variable else "ok")
    assert (f"{variable} divides a host" in text) == bool(variable)
