"""`reduce_scatter`, `gather_shards`, `own_shard` and `pad_shard`, against float64 means and explicit row ranges."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

import ptcollect as pc
from ptcollect.engine.call.metrics import process_meter as meter
from tests.support.nodes import connect_nodes
from tests.support.ranks import on_ranks

SCATTER, GATHER = pc.reduce_scatter(), pc.gather_shards()
SHAPES = [(7, 5), (6,), (2, 3, 4), (), (0, 4), (3, 0)]
LAYOUTS = {"one node": "aaa", "2 x 2": "aabb", "cyclic 2 x 3": "ababab", "unequal": "aabbb"}


def draw(rank, shape, dtype=torch.float32):
    return torch.randn(shape, generator=torch.Generator().manual_seed(rank), dtype=torch.float64).to(dtype)


def make_tree(rank):
    tree = {f"w{index}": draw(rank, shape) for index, shape in enumerate(SHAPES)}
    return tree | {"narrow": draw(rank, (10, 3), torch.bfloat16), "transposed": draw(rank, (4, 9)).T}


def select_rows(whole, rank, n):
    chunks = torch.atleast_1d(whole).chunk(n)
    return chunks[rank] if rank < len(chunks) else chunks[0][:0]


def mask_rows(whole, rank, n, fill=0.0):
    masked = torch.full_like(whole, fill)
    select_rows(masked, rank, n).copy_(select_rows(whole, rank, n))
    return masked


def simulate(pipeline, trees, layout, backend="gloo", **options):
    return pc.simulate(pipeline, trees, nodes=list(layout), backend=backend, **options)


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
@pytest.mark.parametrize("op", ["mean", "sum"])
def test_each_rank_gets_its_rows_and_zeros_elsewhere(op, layout, backend):
    n = len(layout)
    trees = [make_tree(rank) for rank in range(n)]
    results = simulate(pc.chain(pc.bucketize(), pc.reduce_scatter(op)), trees, layout, backend).trees
    for path, like in trees[0].items():
        whole = torch.stack([tree[path].double() for tree in trees]).sum(0) / (n if op == "mean" else 1)
        for rank, result in enumerate(results):
            assert (result[path].dtype, result[path].stride()) == (like.dtype, like.stride())
            expected, bound = mask_rows(whole, rank, n), 4 * n * torch.finfo(like.dtype).eps
            torch.testing.assert_close(result[path].double(), expected, rtol=0, atol=bound)
            assert not result[path][expected == 0].any()


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_a_gather_reads_only_the_rows_of_their_owners(layout, backend):
    n, whole = len(layout), make_tree(0)
    trees = [{path: mask_rows(leaf, rank, n, torch.nan) for path, leaf in whole.items()} for rank in range(n)]
    for result in simulate(pc.chain(pc.bucketize(), GATHER), trees, layout, backend).trees:
        torch.testing.assert_close(result, whole, rtol=0, atol=0)


@pytest.mark.parametrize(
    "codec", ["bf16", "fp16", "sqrt8", "sqrt5", "sqrt4", "int8", "int4", "sign", pc.codecs.topk(0.5)], ids=str
)
def test_a_compressed_gather_gives_all_ranks_the_same_bits(codec):
    trees = [{"a": draw(rank, (5, 300)), "b": 1e-3 * draw(rank, (64, 30))} for rank in range(4)]
    pipeline = pc.chain(pc.bucketize(), pc.compress(codec), GATHER)
    first, *others = simulate(pipeline, trees, "aabb").trees
    for path, leaf in first.items():
        whole = torch.cat([select_rows(tree[path], rank, 4) for rank, tree in enumerate(trees)])
        assert 0 < (leaf - whole).norm() < 0.8 * whole.norm()
        assert all(torch.equal(other[path], leaf) for other in others)


@pytest.mark.parametrize("rows", [8, 9, 5, 1])
@pytest.mark.parametrize("half", [SCATTER, GATHER], ids=repr)
def test_pieces_of_a_large_leaf_change_neither_the_result_nor_the_bytes(half, rows):
    trees, pipeline = [draw(rank, (rows, 9216)) for rank in range(4)], pc.chain(pc.compress("sqrt8"), half)
    whole = simulate(pipeline, trees, "aabb")
    with mock.patch("ptcollect.reducers.shard_rows.PIECE", 4096):
        pieces = simulate(pipeline, trees, "aabb")
    assert pieces.messages[0] >= 3 * whole.messages[0]
    assert pieces.bytes == whole.bytes
    torch.testing.assert_close(pieces.trees, whole.trees, rtol=0, atol=0)


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
@pytest.mark.parametrize("half", [SCATTER, GATHER], ids=repr)
def test_plan_counts_the_bytes_of_a_simulation(half, backend):
    pipeline, trees = pc.chain(pc.bucketize(), pc.compress("sqrt8"), half), [make_tree(rank) for rank in range(4)]
    link = pc.two_level(pc.Link("100gbit"), pc.Link("1gbit"), 2)
    for every_rank in (True, False):
        cost = pc.plan(pipeline, trees[0], world=4, link=link, backend=backend, every_rank=every_rank)
        assert list(cost.bytes) == list(simulate(pipeline, trees, "aabb", backend).bytes)


def test_a_float16_sum_overflows_and_a_mean_does_not():
    trees = [torch.full((2,), 65504.0, dtype=torch.float16)] * 2
    mean, total = (pc.chain(pc.compress("bf16"), pc.reduce_scatter(op)) for op in ("mean", "sum"))
    assert pc.simulate(mean, trees).trees[0].tolist() == [65504, 0]
    assert pc.simulate(total, trees).trees[0].tolist() == [torch.inf, 0]


@on_ranks(1, 3)
def test_pad_shard_inverts_own_shard(rank, n):
    tree = make_tree(0)
    shards = pc.own_shard(tree | {"frozen": None})
    padded = pc.pad_shard(shards, like=tree | {"frozen": torch.ones(3)})
    assert shards["frozen"] is padded["frozen"] is None
    for path, leaf in tree.items():
        assert torch.equal(shards[path], select_rows(leaf, rank, n))
        assert torch.equal(padded[path], mask_rows(leaf, rank, n))
    padded["w0"].zero_()
    assert torch.equal(tree["w0"], make_tree(0)["w0"])
    with pytest.raises(pc.PipelineError, match=r"expected leaf 'w0' to have the shape .* of \(7, 5\), got \(8, 5\)"):
        pc.pad_shard({"w0": torch.ones(8, 5)}, like=tree)
    with pytest.raises(pc.PipelineError, match="like= has no leaf 'other'"):
        pc.pad_shard({"other": torch.ones(1)}, like=tree)


@on_ranks(3)
def test_a_scatter_takes_weights_and_missing_leaves(rank, n):
    grads = [draw(each, (7, 5)) for each in range(n)]
    weighted, _ = SCATTER.start(grads[rank], weight=2.0 + rank).wait()
    torch.testing.assert_close(weighted, mask_rows((2 * grads[0] + 3 * grads[1] + 4 * grads[2]) / 9, rank, n))
    filled = SCATTER({"rare": grads[rank] if rank else None, "frozen": None}, missing="zeros")
    torch.testing.assert_close(filled, {"rare": mask_rows((grads[1] + grads[2]) / 3, rank, n), "frozen": None})


@on_ranks(4)
def test_the_halves_run_along_one_dim_of_a_mesh(rank, n):
    mesh, grads = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard")), draw(0, (n, 5, 3))
    place = {"group": mesh, "axis": "shard"}
    shard = pc.own_shard(pc.reduce_scatter(axis="shard")(grads[rank], group=mesh), **place)
    padded = pc.pad_shard(pc.average(axis="replicate")(shard, group=mesh), like=grads[0], **place)
    torch.testing.assert_close(pc.gather_shards(axis="shard")(padded, group=mesh), grads.mean(0))


@on_ranks(3)
def test_clipping_uses_the_whole_norm_and_all_ranks_skip_an_overflow(rank, n):
    grads, scale = draw(0, (n, 8, 5)), 1024.0
    pipeline = pc.chain(pc.skip_nonfinite(), SCATTER, pc.clip_by_global_norm(0.5, parts="*"))
    clipped, state = pipeline.update(scale * grads[rank], pipeline.init(grads[0]), loss_scale=scale)
    mean = grads.double().mean(0)
    torch.testing.assert_close(clipped / scale, mask_rows(0.5 * mean / mean.norm(), rank, n).float())
    grads[1, 0, 2] = torch.inf
    skipped, state = pipeline.update(scale * grads[rank], state, loss_scale=scale)
    assert skipped.isnan().all()
    assert state["skip_nonfinite"]["skipped"] == 1


def measure_totals(pipeline, tree, group):
    """Return the bytes that one call sends to other nodes, and those of the uncompressed call that it replaces."""
    before = meter.bytes_between_nodes, meter.dense_bytes_between_nodes
    pipeline(tree, group=group)
    return meter.bytes_between_nodes - before[0], meter.dense_bytes_between_nodes - before[1]


@on_ranks(4)
def test_a_node_sends_each_element_once_and_the_metrics_compare_it_with_half_a_mean(rank, n):
    group, tree = connect_nodes("aabb"), {"a": draw(rank, (256, 512)), "b": draw(rank, (256, 512))}
    least_in_bf16 = 2 * sum(leaf.numel() for leaf in tree.values()) / n  # this rank's share of its node's bytes
    for half in (SCATTER, GATHER):
        for codec, bound in (("sqrt8", 0.52), ("sqrt4", 0.29)):
            sent, dense = measure_totals(pc.chain(pc.compress(codec), half), tree, group)
            assert bound - 0.04 < sent / least_in_bf16 <= bound
            assert dense == 2 * least_in_bf16
    for lossless in (pc.chain(SCATTER, GATHER), pc.partition({"a": SCATTER, "b": pc.average()})):
        sent, dense = measure_totals(lossless, tree, group)
        assert sent == dense


@on_ranks(3, op=["mean", "sum"])
def test_derivatives_pass_through_both_halves_on_real_and_virtual_ranks(rank, n, op):
    def compute_own_loss(own, factors):
        scattered = pc.reduce_scatter(op)(own)
        return (GATHER(scattered.sin() + own) * factors).sum()

    def compute_pure_loss(own, factors):
        shard = pc.own_shard(pc.reduce_scatter(op)(own)).sin() + pc.own_shard(own)
        return (GATHER(pc.pad_shard(shard, like=own)) * factors).sum()

    def sum_losses(every, factors):
        owned = torch.cat([select_rows(every[each], each, n) for each in range(n)])
        return (((every.mean(0) if op == "mean" else every.sum(0)).sin() + owned) * factors).sum()

    for rows in (6, 4):
        x, factors = draw(0, (2, n, rows, 2), torch.float64)
        expected = torch.func.grad(sum_losses)(x, factors)
        for loss in (compute_own_loss, compute_pure_loss):
            torch.testing.assert_close(torch.func.grad(loss)(x[rank], factors[rank]), expected[rank])
        for loss in (compute_own_loss,) if rows % n else (compute_own_loss, compute_pure_loss):
            torch.testing.assert_close(pc.vmap(torch.func.grad(loss))(x, factors), expected)
    with pytest.raises(pc.PipelineError, match="has 4 rows for 3 ranks; pad it to 6 rows"):
        pc.vmap(pc.own_shard)(x)


@pytest.mark.parametrize("half", [SCATTER, GATHER], ids=repr)
@pytest.mark.parametrize(
    "stage",
    ["tiles(2)", "low_rank(2)", "error_feedback()", "shard()", "diloco(2)", "streaming_diloco(4)", "local_sgd(2)"],
)
def test_a_transform_that_needs_whole_leaves_cannot_wrap_a_half(stage, half):
    with pytest.raises(pc.PipelineError, match=rf"cannot wrap {half.name}\(\), because it .*; leave it out"):
        pc.chain(eval(stage, vars(pc).copy()), half)


@pytest.mark.parametrize(
    "stages",
    [
        "reduce_scatter(), clip_by_global_norm(1.0)",
        "bucketize(), reduce_scatter(), bucketize(), clip_by_global_norm(1.0), gather_shards()",
        'reduce_scatter(axis="a"), average(axis="b"), clip_by_global_norm(1.0, axis="b")',
        'partition({"a": reduce_scatter(), "*": average()}), clip_by_global_norm(1.0)',
        'reduce_scatter(axis="a"), clip_by_global_norm(1.0, axis="b", parts="*")',
        "clip_by_global_norm(1.0), gather_shards()",
    ],
)
def test_the_norm_of_one_shard_is_an_error(stages):
    with pytest.raises(pc.PipelineError, match=r"only this rank's shard; write clip_by_global_norm\(.*parts=\"\*\"\)"):
        eval(f"chain({stages})", vars(pc).copy())


def test_the_norm_of_whole_leaves_may_be_clipped_before_and_after_the_halves():
    clip, trees = pc.clip_by_global_norm(1.0), [torch.tensor([3.0, 4.0]), torch.tensor([4.0, -3.0])]
    result = pc.simulate(pc.chain(clip, SCATTER, GATHER, pc.scale(10.0), clip), trees).trees[0]
    torch.testing.assert_close(result, torch.tensor([7.0, 1.0]) / 50**0.5)


def test_two_scatters_in_a_row_are_an_error():
    with pytest.raises(pc.PipelineError, match="would divide the same rows again"):
        pc.chain(pc.reduce_scatter(axis="a"), pc.reduce_scatter(axis="b"))


@on_ranks(2)
def test_what_needs_a_whole_mean_raises_before_it_sends(rank, n):
    model, table = torch.nn.Linear(4, 4), torch.nn.Embedding(6, 3, sparse=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    table(torch.tensor([rank, 5])).sum().backward()
    with pc.traffic() as traffic:
        for half in (SCATTER, GATHER):
            for adapter, arguments in ((pc.attach, [optimizer]), (pc.as_ddp_hook, []), (pc.overlap, [])):
                with pytest.raises(pc.PipelineError, match=r"only half of a mean.* call both halves in its step"):
                    adapter(pc.chain(pc.bucketize(), half), model, *arguments)
        for other in (pc.average(), pc.chain()):
            with pytest.raises(pc.PipelineError, match="only half of a mean"):
                pc.attach(pc.chain(SCATTER, pc.partition({"bias": GATHER, "*": other})), model, optimizer)
        with pytest.raises(pc.PipelineError, match="would set the rows of other ranks to zero"):
            pc.sync_params(SCATTER, model)
        with pytest.raises(ValueError, match=r"gather_shards\(\) does not give every rank the mean"):
            GATHER(torch.ones(2), weight=1.0)
    assert traffic.bytes == 0
    dist.barrier()
    with pytest.raises(pc.PipelineError, match="'weight' is sparse"):
        pc.sync_grads(SCATTER, table)


@on_ranks(2)
def test_sync_params_gathers_weights_and_warns_if_it_rounds_them(rank, n):
    weights = torch.nn.Parameter(torch.full((3,), 1.0 + rank))
    pc.sync_params(GATHER, [weights])
    assert weights.tolist() == [1, 1, 2]
    with pytest.warns(RuntimeWarning, match="rounds them.* gather the change of the weights instead"):
        pc.sync_params(pc.chain(pc.compress("sqrt8"), GATHER), [weights])
