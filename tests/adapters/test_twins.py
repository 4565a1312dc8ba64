"""Tests parameter averaging with ``group="nodes"``, where each rank of a node sends only a slice of the model."""

import math
import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.engine.distributed import group_set
from tests.support.codec_table import same_data
from tests.support.gathering import at_rank_0
from tests.support.ranks import on_ranks, run

SHAPES = {"bias": (7,), "weight": (64, 129)}
NUMEL = 7 + 64 * 129


def draw(rank, step):
    generator = torch.Generator().manual_seed(100 * step + rank)
    return {name: torch.randint(-64, 64, shape, generator=generator) / 64 for name, shape in SHAPES.items()}


class Net(nn.Module):
    """A model whose parameter gradients equal the tensors passed to `forward`."""

    def __init__(self):
        super().__init__()
        for name, shape in SHAPES.items():
            self.register_parameter(name, nn.Parameter(torch.zeros(shape)))

    def forward(self, grads):
        return sum((self.get_parameter(name) * grad).sum() for name, grad in grads.items())


def attach(pipeline, size, net=None):
    model = DistributedDataParallel(Net() if net is None else net)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    with mock.patch.dict(os.environ, GROUP_RANK=str(dist.get_rank() // size)):
        handle = pc.attach(pipeline, model, optimizer, group="nodes")

    def step(number):
        optimizer.zero_grad()
        model(draw(dist.get_rank(), number)).backward()
        optimizer.step()
        return {name: param.detach().clone() for name, param in model.module.named_parameters()}

    return handle, step


def average_node(node, size, step):
    return {name: sum(draw(node * size + each, step)[name] for each in range(size)) / size for name in SHAPES}


PIPELINES = (
    "chain(diloco(2), bucketize(), average())",
    "chain(diloco(2), error_feedback(), compress(topk(0.1, chunk=64)), all_gather_avg())",
    'chain(diloco(2), error_feedback(), bucketize(), compress("bf16"), all_gather_avg())',
    "chain(streaming_diloco(2, fragments=2, delay=1), ring_reduce())",
    'chain(local_sgd(2), gossip_avg("ring"))',
    "chain(diloco(2), capped_avg())",
)


@on_ranks(4, text=PIPELINES)
def test_result_matches_a_simulation_with_one_rank_per_node(rank, n, text):
    pipeline = pc.parse(text)
    handle, step = attach(pipeline, 2)
    trees = [{name: torch.zeros(shape) for name, shape in SHAPES.items()}] * 2
    states = [pipeline.init(tree) for tree in trees]
    for number in range(6):
        updated_trees = [
            {name: x - average_node(node, 2, number)[name] for name, x in trees[node].items()} for node in (0, 1)
        ]
        result = pc.simulate(pipeline, updated_trees, states)
        trees, states = result.trees, result.states
        weights = step(number)
        torch.testing.assert_close(weights["weight"], trees[rank // 2]["weight"], rtol=0, atol=1e-6)
    handle.finish()
    handle.remove()


@on_ranks(4, 6, text=("recipes.diloco(1)", "recipes.muloco(1)", "recipes.local_sgd(1)"))
def test_node_sends_one_model_worth_of_bytes_and_its_ranks_keep_equal_state(rank, n, text):
    size, inter_node_bytes, count = n // 2, [], group_set.count

    def record_request(request, *place):
        before = pc.Traffic()
        before.count(request, *place)
        inter_node_bytes.append(before.bytes if request.about.axis is None else 0)
        count(request, *place)

    handle, step = attach(text, size)
    step(0)
    with mock.patch.object(group_set, "count", record_request):
        weights = step(1)
    gathered = [None] * n
    dist.all_gather_object(gathered, (sum(inter_node_bytes), handle.state))
    codec = {"recipes.diloco(1)": pc.codecs.int8(), "recipes.muloco(1)": pc.codecs.int2()}.get(text)
    one_model = 4 * NUMEL if codec is None else codec.wire_bytes(NUMEL)
    assert sum(sent for sent, _ in gathered[:size]) == pytest.approx(one_model, rel=0.07)
    assert same_data(gathered[rank][1], gathered[rank // size * size][1])
    assert same_data(weights, at_rank_0(lambda: weights))
    handle.remove()


@on_ranks(4)
def test_parameters_that_differ_within_a_node_are_averaged_per_local_rank(rank, n):
    """Check that a bias excluded from DDP is averaged only between ranks with the same local rank."""
    net = Net()
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["bias", ".bias"])  # the reducer's name
    handle, step = attach(pc.recipes.local_sgd(1), 2, net)
    weights = step(0)
    assert torch.equal(weights["bias"], -(draw(rank % 2, 0)["bias"] + draw(rank % 2 + 2, 0)["bias"]) / 2)
    assert torch.equal(weights["weight"], -sum(draw(each, 0)["weight"] for each in range(n)) / n)
    handle.remove()


@on_ranks(4)
def test_an_error_in_one_inter_node_group_is_raised_on_all_ranks(rank, n):
    handle, step = attach(pc.recipes.diloco(1), 2)
    step(0)
    if rank == 0:
        handle._handle.state = handle.state | {"step": 5}
    with pytest.raises(pc.PtcollectError, match="ranks called with different steps"):
        step(1)
    dist.barrier()
    handle.remove()


@on_ranks(4)
def test_metrics_count_only_the_bytes_between_nodes(rank, n):
    handle, step = attach(pc.parse('chain(diloco(1), error_feedback(), bucketize(), compress("int8"), average())'), 2)
    before = handle.metrics()["bytes"]
    step(0)
    assert handle.metrics()["bytes"] - before == pytest.approx(NUMEL / 2, rel=0.1)


MESHES = {
    "last": {"gpu": 2, "site": 3},
    "first": {"site": 3, "gpu": 2},
    "middle": {"rack": 2, "site": 2, "gpu": 2},
}


def train_on_mesh(rank, n, dims, kind):
    """Train on a device mesh, and compare the weights with their expected values after each step.

    `attach` receives the whole mesh, but the pipeline communicates only along the mesh dimension named "site".
    """
    mesh = init_device_mesh("cpu", tuple(dims.values()), mesh_dim_names=tuple(dims))
    sites = mesh.mesh.movedim(list(dims).index("site"), 0).flatten(1).tolist()
    own_site = next(site for site in sites if rank in site)
    # Only a parameter pipeline confines a DDP that spans the mesh.
    within = dist.new_subgroups_by_enumeration(sites)[0] if kind == "gradients" else None
    model, reducer = DistributedDataParallel(Net(), process_group=within), pc.all_to_all_avg(axis="site")
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    pipeline = reducer if kind == "gradients" else pc.chain(pc.diloco(2, outer=pc.sgd(1.0)), reducer)
    with mock.patch("ptcollect.adapters.parameters.slices.is_large", return_value=kind == "slices"):
        handle = pc.attach(pipeline, model, optimizer, group=mesh)
    assert bool(handle.list_sliced_parameters()) == (kind == "slices")

    def average(ranks, step):
        return sum(draw(each, step)["weight"].double() for each in ranks) / len(ranks)

    for step in range(4):
        optimizer.zero_grad()
        model(draw(rank, step)).backward()
        optimizer.step()
        is_local = kind != "gradients" and step % 2 == 0
        expected = -sum(average(own_site if is_local and each == step else range(n), each) for each in range(step + 1))
        torch.testing.assert_close(model.module.weight.double(), expected, rtol=0, atol=1e-5)
    handle.load_state_dict(handle.state_dict())
    handle.finish()
    handle.remove()


@pytest.mark.parametrize("kind", ["gradients", "rounds", "slices"])
@pytest.mark.parametrize("place", MESHES)
def test_any_mesh_dim_can_be_the_inter_node_axis(place, kind):
    run(math.prod(MESHES[place].values()), train_on_mesh, {"dims": MESHES[place], "kind": kind})
