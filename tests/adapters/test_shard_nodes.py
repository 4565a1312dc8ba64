"""Tests of hierarchical averaging with the ``shard()`` stage, on ranks in several nodes.

They cover direct pipeline calls, autograd, the DDP hook, `attach`, FSDP2 and HSDP.
"""

import copy

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from tests.support.codec_table import same_data
from tests.support.nodes import connect_nodes, launch_as
from tests.support.ranks import in_turn, on_ranks
from tests.transforms.test_shard_nodes import CHAIN, FLAT, SQRT8, draw, gathered_mean

LAYOUTS = in_turn([(0, 0, 1, 1), (0, 1, 0, 1), (0, 0, 0, 0)])
INNER = {
    "all_to_all": pc.chain(SQRT8, pc.all_to_all_avg()),
    "ring": pc.chain(SQRT8, pc.ring_reduce()),
    "custom": pc.chain(SQRT8, gathered_mean()),
    "native": pc.all_reduce(),
}


def build_model(dtype=torch.float32):
    """Return an MLP with a first weight that is large enough to be read without a copy, and a frozen second layer."""
    torch.manual_seed(0)
    layers = nn.Linear(520, 512), nn.Linear(512, 70).requires_grad_(False), nn.Linear(70, 70), nn.Linear(70, 3)
    return nn.Sequential(*layers).to(dtype)


def run_backward(model, rank, step):
    x = torch.randn(3, 520, generator=torch.Generator().manual_seed(10 * step + rank))
    model.zero_grad()
    model(x.to(next(model.parameters()).dtype)).square().sum().backward()
    return {name.removeprefix("module."): p.grad for name, p in model.named_parameters() if p.requires_grad}


@pytest.mark.usefixtures("_both_transports")
@on_ranks(4, inner=tuple(INNER), nodes=in_turn([(0, 0, 1, 1), (0, 1, 0, 1)]))
def test_hierarchical_pipeline_on_real_ranks_matches_the_simulator(rank, n, inner, nodes):
    pipeline, group = pc.chain(pc.bucketize("1KiB"), pc.shard(), INNER[inner]), connect_nodes(nodes)
    with pc.traffic() as sent:
        result = pipeline(draw(n)[rank], group=group)
    run = pc.simulate(pipeline, draw(n), nodes=nodes)
    assert same_data(result, run.trees[rank])
    assert (sent.bytes, sent.messages, sent.rounds) == (run.bytes[rank], run.messages[rank], run.rounds[rank])


@on_ranks(4)
def test_hierarchical_pipeline_has_the_derivative_of_a_mean(rank, n):
    x = draw(n)[rank]["weight"].requires_grad_()
    weights = torch.stack([tree["weight"] for tree in draw(n, step=1)])
    CHAIN(x, group=connect_nodes((0, 0, 1, 1)), differentiable=True).backward(weights[rank])
    torch.testing.assert_close(x.grad, weights.mean(0))


@on_ranks(4, dtype=(torch.float32, torch.bfloat16), way=("hook", "ddp", "plain"), nodes=((0, 1, 0, 1), (0, 0, 0, 0)))
def test_training_with_error_feedback_and_a_resume_equals_the_simulator(rank, n, dtype, way, nodes):
    pipeline = pc.chain(pc.error_feedback(), pc.bucketize("16KiB"), pc.shard(), INNER["all_to_all"])
    group, reference, states = connect_nodes(nodes), build_model(dtype), None

    def start():
        model = build_model(dtype)
        if way != "plain":
            model = nn.parallel.DistributedDataParallel(model, process_group=group, bucket_cap_mb=0.01)
        if way != "hook":
            return model, pc.attach(pipeline, model, group=group)
        model.register_comm_hook(None, hook := pc.as_ddp_hook(pipeline, model))
        return model, hook

    model, handle = start()
    for step in range(5):
        if step == 3:
            saved = copy.deepcopy(handle.state_dict(gather=False))
            model, handle = start()
            handle.load_state_dict(saved)
        run = pc.simulate(pipeline, [run_backward(reference, each, step) for each in range(n)], states, nodes=nodes)
        states = run.states
        assert same_data(run_backward(model, rank, step), run.trees[rank])


def train_sharded(pipeline, mesh, rank):
    model = build_model()
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    pc.attach(pipeline, model)
    with pc.traffic() as sent:
        steps = [run_backward(model, rank, step) for step in range(3)]
    return [{name: grad.full_tensor() for name, grad in grads.items()} for grads in steps], sent


def check_mean(grads, n, step):
    own = [run_backward(build_model(torch.float64), rank, step) for rank in range(n)]
    for name, grad in grads.items():
        mean = sum(each[name] for each in own) / n
        assert (grad - mean).norm() < 0.03 * mean.norm(), name


@on_ranks(4, wrapper=("fsdp", "hsdp"), has_feedback=(False, True), nodes=LAYOUTS)
def test_shard_stage_has_no_effect_under_fsdp2_and_hsdp(rank, n, wrapper, has_feedback, nodes):
    if wrapper == "fsdp":
        mesh = DeviceMesh.from_group(connect_nodes(nodes), "cpu")
    else:
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    first = pc.error_feedback() if has_feedback else pc.chain()
    (ours, sent), (flat, flat_sent) = (train_sharded(pc.chain(first, each), mesh, rank) for each in (CHAIN, FLAT))
    assert same_data([ours, sent.bytes, sent.rounds], [flat, flat_sent.bytes, flat_sent.rounds])
    check_mean(ours[2], n, 2)


@on_ranks(4, has_feedback=(False, True))
def test_hsdp_replicas_on_the_same_node_are_reduced_within_it_first(rank, n, has_feedback):
    with launch_as({"GROUP_RANK": str(rank // 2)}):
        groups = [connect_nodes((0, 0, 1, 1)), torch.distributed.new_subgroups(1)[0]]
        mesh = DeviceMesh.from_group(groups, "cpu", torch.arange(4).view(4, 1), mesh_dim_names=("replicate", "shard"))
        steps, sent = train_sharded(pc.chain(pc.error_feedback(), CHAIN) if has_feedback else CHAIN, mesh, rank)
    assert sent.messages == sent.rounds > 0  # a flat all-to-all has three peers
    check_mean(steps[2], n, 2)
