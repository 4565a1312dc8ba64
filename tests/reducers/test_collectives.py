"""Test the collectives and the node layout that `Comm` offers to custom reducers."""

import pytest
import torch

import ptcollect as pc
from tests.support.nodes import connect_as, connect_nodes
from tests.support.ranks import on_ranks

LABELS = (0, 1, 0, 0)
NODES = ((0, 2, 3), (1,))


def make_input(rank, dtype=torch.float32):
    return (10**rank * torch.arange(12)).to(dtype)


@pc.reducer(consensus=False, averages=False)
async def collect(x, comm, kind="all_gather", level="all"):
    """Run the collective `kind`, and return its result truncated or repeated to the length of `x`."""
    among = {"all": None, "within": comm.within_node, "between": comm.between_nodes, "reversed": (3, 2, 1, 0)}[level]
    result = await getattr(comm, kind)(x[:3] if kind == "all_gather" else x, among=among)
    return result.repeat(len(x))[: len(x)]


def expect(kind, level, rank, dtype):
    node = next(each for each in NODES if rank in each)
    between = (0, 1) if rank < 2 else (rank,)
    ranks = {"all": (0, 1, 2, 3), "within": node, "between": between, "reversed": (3, 2, 1, 0)}[level]
    inputs = [make_input(each, dtype) for each in ranks]
    parts = [x.chunk(len(ranks))[ranks.index(rank)] for x in inputs]
    results = {
        "reduce_scatter": sum(parts),
        "all_to_all": torch.cat(parts),
        "all_gather": torch.cat([x[:3] for x in inputs]),
    }
    return results[kind].repeat(12)[:12]


CASES = [
    (kind, level, dtype)
    for kind in ("reduce_scatter", "all_to_all", "all_gather")
    for level, dtype in (
        ("all", torch.int64),
        ("within", torch.float32),
        ("between", torch.float64),
        ("reversed", torch.float32),
    )
]


def check_collectives(rank, group, device="cpu"):
    for kind, level, dtype in CASES:
        result = collect(kind, level=level)(make_input(rank, dtype).to(device), group=group)
        assert torch.equal(result.cpu(), expect(kind, level, rank, dtype)), (kind, level)


@pytest.mark.parametrize(("kind", "level", "dtype"), CASES, ids=str)
def test_simulated_collectives_are_correct_and_send_the_planned_bytes(kind, level, dtype):
    pipeline, inputs = collect(kind, level=level), [make_input(rank, dtype) for rank in range(4)]
    run = pc.simulate(pipeline, inputs, nodes=LABELS)
    assert all(torch.equal(run.trees[rank], expect(kind, level, rank, dtype)) for rank in range(4))
    assert pc.plan(pipeline, inputs[0], world=4, link=pc.Link("1gbit"), nodes=LABELS).bytes == run.bytes
    if level == "all":
        assert (run.bytes, run.messages, run.rounds) == ([3 * 3 * 8] * 4, [3] * 4, [1] * 4)


@pytest.mark.usefixtures("_both_transports")
@on_ranks(4)
def test_collectives_are_correct_on_real_ranks(rank, n):
    check_collectives(rank, connect_nodes(LABELS))


@pytest.mark.parametrize(
    ("request_of", "message"),
    [
        (
            lambda x, comm: comm.all_to_all(x[:3]),
            r"all_to_all of leaf 'w' expected equal parts for 2 ranks, got 3.*pad",
        ),
        (lambda x, comm: comm.all_gather(x.view(2, 2)), r"expected a flat tensor, got shape \(2, 2\); flatten it"),
        (lambda x, comm: comm.all_gather(comm.encode(x)), r"got a Packet; pass its \.data \(.*test_collectives"),
        (lambda x, comm: comm.reduce_scatter(x, among=[1]), r"that include this one, rank 0; got \(1,\)"),
        (lambda x, comm: comm.reduce_scatter(x, among=[0, 2]), r"distinct ranks from 0 to 1"),
        (lambda x, comm: comm.all_gather(x[: 1 + comm.rank]), r"both sides must compute the same size"),
    ],
)
def test_invalid_collective_arguments_raise_a_descriptive_error(request_of, message):
    @pc.reducer
    async def wrong(x, comm):
        await request_of(x, comm)
        return x

    with pytest.raises(pc.PipelineError, match=message):
        pc.simulate(wrong(), [{"w": torch.ones(4)}] * 2)


def test_a_collective_that_is_not_awaited_is_reported():
    @pc.reducer
    async def forgetful(x, comm):
        comm.all_gather(x)
        return x

    with pytest.raises(pc.PipelineError, match=r"never awaited it: Collective at .*test_collectives"):
        pc.simulate(forgetful(), [torch.ones(4)] * 2)


@pc.reducer(averages=False)
async def number_nodes(x, comm):
    return x.new_tensor([next(i for i, node in enumerate(comm.nodes) if rank in node) for rank in range(comm.size)])


LAUNCHERS = {
    "torchrun": (lambda rank: {"GROUP_RANK": str(rank // 3), "LOCAL_WORLD_SIZE": "3111"[rank]}, "aaaa", [0, 0, 0, 1]),
    "accelerate": (lambda rank: {"LOCAL_WORLD_SIZE": "2"}, "aaaa", [0, 0, 1, 1]),
    "srun, cyclic": (lambda rank: {"SLURM_NODEID": str(rank % 2)}, "abab", [0, 1, 0, 1]),
    "mpirun": (lambda rank: {}, "abbc", [0, 1, 1, 2]),
    "mpirun in a Slurm job": (lambda rank: {"SLURM_NODEID": "0"}, "aabb", [0, 0, 1, 1]),
    "accelerate on MPICH": (lambda rank: {"LOCAL_WORLD_SIZE": "2"}, "abab", [0, 1, 0, 1]),
    "Ray": (lambda rank: {"NODE_RANK": "0111"[rank], "LOCAL_WORLD_SIZE": "1333"[rank]}, "abbb", [0, 1, 1, 1]),
    "one machine": (lambda rank: {}, "aaaa", [0, 0, 0, 0]),
}


@on_ranks(4, launcher=list(LAUNCHERS))
def test_node_layout_is_detected_from_launcher_variables_and_hostnames(rank, n, launcher):
    read_variables, hosts, expected = LAUNCHERS[launcher]
    group = connect_as(read_variables(rank), hosts[rank])
    assert number_nodes()(torch.zeros(n), group=group, check="off").tolist() == expected


def test_node_layout_along_a_mesh_dim_covers_only_the_ranks_of_that_dim():
    run = pc.simulate(number_nodes(axis="b"), [torch.zeros(3)] * 6, axes={"a": 2, "b": 3}, nodes=2)
    assert [tree.tolist() for tree in run.trees[::3]] == [[0, 0, 1], [0, 1, 1]]


def test_simulate_infers_the_node_layout_from_a_two_level_link():
    link = pc.two_level(pc.Link("10gbit"), pc.Link("1gbit"), ranks_per_node=2)
    assert pc.simulate(number_nodes(), [torch.zeros(4)] * 4, link=link).trees[0].tolist() == [0, 0, 1, 1]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"nodes": [0, 1]}, r"nodes=\.\.\.\): expected the node of each of the 3 ranks.*got \[0, 1\]"),
        ({"nodes": [[0, 1], [2], [3]]}, r"as an int or a string"),
        ({"nodes": 0}, r"the ranks in a node.*>= 1, got 0"),
        ({"backend": "cuda"}, r"expected \"gloo\" or \"nccl\", got 'cuda'"),
    ],
)
def test_invalid_nodes_or_backend_raises_a_descriptive_error(options, message):
    with pytest.raises(ValueError, match=message):
        pc.simulate(pc.average(), [torch.ones(1)] * 3, **options)
