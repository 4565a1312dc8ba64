"""Tests of pipelines that replace FSDP2's reduce-scatter across nodes: gradients, bytes sent and stored residuals."""

import copy
import math
from contextlib import nullcontext
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import MixedPrecisionPolicy

import ptcollect as pc
from ptcollect.reducers import shard_rows
from ptcollect.reducers.between_shards import AllGather
from tests.adapters.replicas import assert_close, flatten
from tests.adapters.test_fsdp_steps import CLIPPED, build_mesh, clip, compute_gradients, run_backward, shard
from tests.foundation.state.test_hsdp_checkpoints import read_residual, sum_gradients, transfer
from tests.support import ranks
from tests.support.nodes import connect_nodes
from tests.support.ranks import in_turn, on_ranks

INT4 = pc.chain(pc.compress("int4"), pc.average())
LOSSY = pc.chain(pc.error_feedback(), INT4)
ONE_NODE, CONSECUTIVE, CYCLIC, UNEQUAL = (0, 0, 0, 0), (0, 0, 1, 1), (0, 1, 0, 1), (0, 0, 0, 1)
PIPELINES = {
    "plain": LOSSY,
    "loco": pc.recipes.loco(),
    "kept": pc.chain(pc.error_feedback(0.9, keep=0.1, store="bf16"), INT4),
    "partition": pc.partition({"*.bias": pc.average(), "nothing": LOSSY, "*": pc.parse("topk")}),
    "piecewise": pc.piecewise({0: pc.average(), 1: pc.chain(pc.clip_by_value(9.0), LOSSY), 3: pc.parse("int8")}),
}


def start(pipeline, nodes, **options):
    model = shard(DeviceMesh.from_group(connect_nodes(nodes), "cpu"), root=False)
    return model, pc.attach(pipeline, model, **options)


@on_ranks(4, nodes=(ONE_NODE, CONSECUTIVE, CYCLIC, UNEQUAL))
def test_gradients_match_a_float64_reference_in_every_node_layout(rank, n, nodes):
    rows = compute_gradients(n)
    assert_close(run_backward(start("dense", nodes)[0]), [rows.mean(0)])
    assert_close(run_backward(start(CLIPPED, nodes)[0]), [clip(rows)])
    for codec, error in (("bf16", 0.01), ("int8", 0.02), ("int4", 0.3)):
        result = flatten(run_backward(start(pc.chain(pc.compress(codec), pc.average()), nodes)[0]))
        assert 0 < (result - rows.mean(0)).norm() < error * rows.mean(0).norm()


@on_ranks(6, nodes=((0, 0, 0, 1, 1, 1), (0, 1, 2, 0, 1, 2), (0, 0, 1, 2, 1, 2)))
def test_applied_gradients_plus_residual_equal_the_exact_mean(rank, n, nodes):
    with pytest.warns(RuntimeWarning, match="GB of residuals") if nodes[2:4] == (1, 2) else nullcontext():
        model, _ = start(LOSSY, nodes)
    missing = compute_gradients(n, range(3)).mean(0) - sum_gradients(model, range(3))
    assert missing.abs().max() > 1e-3
    assert_close([read_residual(model)], [missing])


@on_ranks(4, pipeline=("int8", INT4))
def test_each_fsdp_unit_sends_one_message_within_the_node_and_one_between_nodes(rank, n, pipeline):
    model = shard(DeviceMesh.from_group(connect_nodes(CONSECUTIVE), "cpu"), (0, 2, 4), root=False)
    pc.attach(pipeline, model)
    with pc.traffic() as traffic:
        run_backward(model)
    assert traffic.messages == 3 * 2


@on_ranks(4, nodes=(CONSECUTIVE, CYCLIC))
def test_rank_stores_residuals_only_for_the_shards_that_it_encodes(rank, n, nodes):
    model, handle = start(LOSSY, nodes)
    run_backward(model)
    residuals, shape = handle.state["error_feedback"]["residual"], model[0].weight.shape
    (key,) = [key for key in residuals if key.startswith("0.weight")]
    assert residuals[key].shape == (2, -(-shape[0] // n) * math.prod(shape[1:]))
    assert residuals["4.weight"].shape == model[4].weight.shape  # it is not sharded
    assert handle.metrics()["residual_norm"] > 0


@on_ranks(4, name=PIPELINES, steps=in_turn([2, 0]))
def test_resume_is_exact(rank, n, name, steps, tmp_path):
    for way in ("folder", "file", "state"):
        (model, handle), (resumed, new) = (start(PIPELINES[name], CONSECUTIVE) for _ in range(2))
        sum_gradients(model, range(steps))
        transfer(handle, new, way, tmp_path)
        assert_close([sum_gradients(resumed, (2, 3))], [sum_gradients(model, (2, 3))], atol=0)


@on_ranks(
    4,
    layouts=((CONSECUTIVE, CYCLIC), (CONSECUTIVE, ONE_NODE), (ONE_NODE, CONSECUTIVE), (CYCLIC, "hsdp")),
    way=in_turn(["folder", "file", "state"]),
)
def test_residuals_are_preserved_when_loaded_into_another_node_layout(rank, n, layouts, way, tmp_path):
    before, handle = start(LOSSY, layouts[0])
    missing = compute_gradients(n, range(2)).mean(0) - sum_gradients(before, range(2))
    if layouts[1] == "hsdp":
        model = shard(build_mesh(2, 2), root=False)
        new = pc.attach(LOSSY, model)
    else:
        model, new = start(LOSSY, layouts[1])
    transfer(handle, new, way, tmp_path)
    assert_close([read_residual(model)], [missing])


def save_residuals(rank, n):
    model, handle = start(LOSSY, [each // 2 for each in range(n)])
    missing = compute_gradients(n, range(2)).mean(0) - sum_gradients(model, range(2))
    return handle.state_dict(), missing


def load_residuals(rank, n, saved):
    model, handle = start(LOSSY, [each // 3 for each in range(n)])
    handle.load_state_dict(saved)
    return read_residual(model)


@pytest.mark.parametrize("after", [2, 6])
def test_residuals_are_preserved_when_loaded_on_another_number_of_shards(after):
    saved, missing = ranks.run(4, save_residuals)[0]
    assert_close([ranks.run(after, load_residuals, {"saved": saved})[-1]], [missing])


@pytest.mark.parametrize("extends", [False, True])
def test_residuals_saved_under_fsdp_are_applied_by_a_pipeline_without_fsdp(extends):
    """Error-feedback residuals saved for only some FSDP shards are added to the matching rows of the full gradient.

    The saved state imitates rank 1 of a two-rank node. It covers shards 1 and 3 of 4, and shard 3 is only padding.
    """
    key = "w [shards 1:4:2 of 4, shape 5x2, times 2.0]"
    state = {"step": 1, "error_feedback": {"residual": {key: torch.tensor([[1.0, 2, 3, 4], [9, 9, 9, 9]])}}}
    pipeline, tree = pc.chain(pc.error_feedback(), pc.compress("bf16"), pc.average()), {"w": torch.zeros(5, 2)}
    state = pipeline.init(tree, pc.consolidate(pipeline, state)) if extends else state
    states = [state, state] if extends else [state, pipeline.init(tree) | {"step": 1}]
    run = pc.simulate(pipeline, [tree] * 2, copy.deepcopy(states))
    expected = torch.tensor([0.0, 0, 0, 0, 1, 2, 3, 4, 0, 0]) * (2 if extends else 1)
    assert run.trees[0]["w"].flatten().tolist() == expected.tolist()
    assert list(run.states[0]["error_feedback"]["residual"]) == ["w"]


@on_ranks(4, nodes=(ONE_NODE, CONSECUTIVE))
def test_an_overflow_on_one_rank_skips_the_step_on_all(rank, n, nodes):
    model, handle = start(LOSSY, nodes, loss_scale=4.0)
    run_backward(model, factor=4.0)
    before = copy.deepcopy(handle.state["error_feedback"])
    assert flatten(run_backward(model, factor=math.inf if rank == 1 else 4.0)).isnan().all()
    torch.testing.assert_close(handle.state["error_feedback"], before, rtol=0, atol=0)


@on_ranks(4, codec=("int8", "sqrt8", "fp8"))
def test_compressed_weights_need_one_all_gather_per_fsdp_unit_and_give_equal_outputs_on_all_ranks(rank, n, codec):
    stock, (model, _) = shard(build_mesh(n), root=False), start("dense", CONSECUTIVE, weights=codec)
    inputs = torch.ones(2, stock[0].in_features)
    with torch.no_grad(), pc.traffic() as traffic:
        outputs = model(inputs)
    assert traffic.rounds == 2 * 2  # each of the two units is gathered between the nodes, and then within them
    assert 0 < (outputs - stock(inputs)).abs().max() < 0.05
    dist.broadcast(first := outputs.clone(), 0)
    assert torch.equal(outputs, first)


@on_ranks(4, pipeline=("sqrt8", "int8"))
def test_reducing_a_large_fsdp_unit_in_chunks_gives_the_same_result(rank, n, pipeline):
    whole, in_pieces = (start(pipeline, CYCLIC)[0] for _ in range(2))
    with mock.patch.object(shard_rows, "MAX_SUMMED", 20):
        result = run_backward(in_pieces)
    assert_close(result, run_backward(whole), atol=0)


@on_ranks(6, pipeline=("sqrt8", "int8"), nodes=((0, 0, 0, 1, 1, 1), (0,) * 6))
def test_bfloat16_reduction_equals_the_float32_reduction_rounded_to_bfloat16(rank, n, pipeline, nodes):
    mesh, results = DeviceMesh.from_group(connect_nodes(nodes), "cpu"), []
    for reduce_dtype in (torch.bfloat16, torch.float32):
        model = shard(mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, reduce_dtype))
        keeps_whole_residual = pipeline == "int8" and not any(nodes)
        with pytest.warns(RuntimeWarning, match="GB of residuals") if keeps_whole_residual else nullcontext():
            pc.attach(pipeline, model)
        results.append(flatten(run_backward(model)).bfloat16())
    assert torch.equal(*results)


@pytest.mark.parametrize("nodes", [CONSECUTIVE, (0, 0, 0, 1, 1, 1), (0, 1, 2, 0, 1, 2), UNEQUAL], ids=str)
def test_gathered_weights_keep_their_order_in_every_node_layout(nodes):
    n, gather = len(nodes), pc.compress("bf16")(AllGather())
    expected = torch.arange(n * 32.0).view(n, 32)
    inputs = [expected * (torch.arange(n) == rank).view(n, 1) for rank in range(n)]
    run = pc.simulate(gather, inputs, nodes=nodes)
    assert all(torch.equal(each, expected) for each in run.trees)


@on_ranks(4, nodes=(CONSECUTIVE, CYCLIC))
def test_each_shard_of_the_gathered_weights_crosses_the_uplink_once(rank, n, nodes):
    group, before = connect_nodes(nodes), pc.metrics(totals=True)["bytes_between_nodes"]
    pc.compress("bf16")(AllGather())(torch.ones(n, 4096), group=group, donate=True)
    assert pc.metrics(totals=True)["bytes_between_nodes"] - before == 2 * 4096
