"""Right programs with custom stages, direct calls and unusual arguments."""

import json
import os
import tempfile
import time
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.testing import assert_close

import ptcollect as pc
from ptcollect.engine.distributed import connecting
from ptcollect.engine.simulation.speed import Speeds
from ptcollect.testing import check_pipeline
from tests.support.copied_stages import direct_avg, e5m2, one_scale
from tests.support.nodes import connect_nodes
from tests.support.unusual_codecs import derive, min_max, unsigned


def _draw_tree(rank):
    generator = torch.Generator().manual_seed(rank)
    return {"a": torch.randn(17, generator=generator), "b": torch.randn(40, 8, generator=generator)}


def _check_mean(pipeline, rank, n, atol=1e-6, **options):
    trees = [_draw_tree(each) for each in range(n)]
    expected = {path: sum(tree[path].double() for tree in trees) / n for path in trees[0]}
    state = pipeline.init(trees[rank])
    for _ in range(2):
        result, state = pipeline.update(trees[rank], state, **options)
        assert_close(result, expected, check_dtype=False, rtol=0, atol=atol)


def reorder_leaves_alike_on_all_ranks(rank, n):
    @pc.transform(consensus=True)
    async def largest_first(tree, reduce):
        return await reduce(dict(sorted(tree.items(), key=lambda item: -item[1].numel())))

    @pc.transform(consensus=True)
    async def concatenate(tree, reduce):
        mean = await reduce({"all": torch.cat([leaf.flatten() for leaf in tree.values()])})
        parts = mean["all"].split([leaf.numel() for leaf in tree.values()])
        return {path: part.view_as(leaf) for (path, leaf), part in zip(tree.items(), parts, strict=True)}

    _check_mean(pc.chain(largest_first(), concatenate(), pc.average()), rank, n)


def keep_the_peers_of_a_custom_reducer(rank, n):
    @pc.reducer(same_peers=True, consensus=False)
    async def passed_around(x, comm):
        left, right = (comm.rank - 1) % comm.size, (comm.rank + 1) % comm.size
        total, packet = x.clone(), comm.encode(x)
        for _ in range(comm.size - 1):
            packet = (await comm.exchange(send={right: packet}, recv={left: len(x)}))[left]
            total += comm.decode(packet)
        return total / comm.size

    trees = [_draw_tree(each) for each in range(n)]
    model = torch.nn.ParameterDict(_draw_tree(0))
    handle = pc.overlap(pc.chain(passed_around(), pc.all_reduce()), model)  # a later reducer may have other peers
    for _ in range(2):
        model.zero_grad()
        with handle.no_sync():
            sum((model[path] * leaf).sum() for path, leaf in trees[rank].items()).backward()
        sum((model[path] * leaf).sum() for path, leaf in trees[rank].items()).backward()
        handle.wait()
        assert_close(model["b"].grad, 2 * sum(tree["b"] for tree in trees) / n)
    handle.remove()


def check_a_reducer_that_reads_packets(rank, n):
    @pc.reducer
    async def gathered_halves(x, comm):
        data = await comm.all_gather(comm.encode(x).data)
        return data.view(comm.codec.dtype).view(comm.size, -1).to(x.dtype).mean(0)

    pipeline = pc.chain(pc.compress("bf16"), gathered_halves())
    check_pipeline(pipeline, like=_draw_tree(0), steps=1)
    _check_mean(pipeline, rank, n, atol=0.02)


def check_an_undeclared_cast_in_buckets(rank, n):
    check_pipeline(pc.chain(pc.bucketize(), pc.compress(e5m2()), pc.average()), steps=1)


def check_a_codec_for_whole_buckets(rank, n):
    pipeline = pc.chain(pc.bucketize(), pc.compress(one_scale()), pc.all_gather_avg())
    check_pipeline(pipeline, steps=1)
    _check_mean(pipeline, rank, n, atol=0.03)


def check_a_codec_with_unsigned_codes(rank, n):
    pipeline = pc.chain(pc.bucketize(), pc.compress(derive(unsigned, scale_shared_by="block")()), pc.average())
    check_pipeline(pipeline, steps=1)
    _check_mean(pipeline, rank, n, atol=0.5)


def check_a_codec_for_whole_blocks(rank, n):
    class whole_blocks(min_max):
        scale_shared_by = "block"

        def encode(self, x, key):
            return super().encode(x.view(-1, self.block).flatten(), key)

    pipeline = pc.chain(pc.compress(whole_blocks()), pc.all_gather_avg())
    check_pipeline(pipeline, like={"w": torch.zeros(4, 16)}, steps=1)
    assert_close(pipeline(torch.full((32,), 1.0 + rank)), torch.full((32,), 1.5))


def check_an_undeclared_mean_on_similar_leaves(rank, n):
    @pc.reducer
    async def plain_avg(x, comm):
        return await direct_avg.function(x, comm)

    pipeline = pc.chain(pc.bucketize(), pc.compress("int8"), plain_avg())
    check_pipeline(pipeline, steps=1)
    _check_mean(pipeline, rank, n, atol=0.03)


def average_over_unequal_nodes(rank, n):
    _check_mean(pc.chain(pc.bucketize(), pc.shard(), pc.average()), rank, n, group=connect_nodes([0, 0, 0, 1]))


def come_late_to_the_first_connection(rank, n):
    group = dist.new_group()
    with mock.patch.dict(os.environ, PTCOLLECT_SHARED_MEMORY="0"), mock.patch.object(connecting, "_WARNING_SECONDS", 2):
        time.sleep(2.5 * rank)
        _check_mean(pc.average(), rank, n, group=group)


def return_a_new_state_from_a_stage(rank, n):
    @pc.transform(init=torch.zeros_like, consensus=True, leafwise=True)
    async def track_squares(tree, reduce, state):
        return await reduce(tree), {path: state[path].clone().addcmul_(leaf, leaf) for path, leaf in tree.items()}

    _check_mean(pc.chain(track_squares(), pc.average()), rank, n)


def choose_a_codec_by_a_schedule(rank, n):
    @pc.transform(consensus=True, leafwise=True)
    async def pass_on(tree, reduce):
        return await reduce(tree)

    schedule = pc.compress(lambda step: "fp16" if step else "bf16")
    _check_mean(pc.chain(pass_on(), schedule, pc.average()), rank, n, atol=0.05)


def use_the_rules_of_a_larger_model(rank, n):
    _check_mean(pc.partition({"head.*": pc.ring_reduce(), "*": pc.average()}), rank, n)


def write_small_sizes_and_booleans(rank, n):
    for size in ("512B", 4096):
        _check_mean(pc.chain(pc.bucketize(size), pc.average()), rank, n, donate=False)


def log_the_mean_of_a_loss(rank, n):
    loss = torch.tensor(1.0, requires_grad=True) * rank
    assert pc.average()(loss) == (n - 1) / 2


def log_the_means_of_losses_by_class(rank, n):
    losses = torch.ones(3, requires_grad=True) * rank
    assert pc.average()(losses).tolist() == [(n - 1) / 2] * 3


def give_all_ranks_of_vmap_one_object(rank, n):
    class Table:
        values = None

    table, rows = Table(), torch.arange(4.0) + rank
    table.values = torch.tensor([1.0, 2.0])
    result = pc.vmap(lambda row, table: pc.average()(row * table.values.sum()), (0, None))(rows, table)
    assert_close(result, (3 * rows.mean()).expand(4))


def plan_with_the_speed_of_each_codec(rank, n):
    link = pc.two_level(pc.Link("100gbit"), pc.Link("1gbit"), 2)
    for name in ("dense", "bf16", "fp16", "int8"):
        for backend in ("gloo", "nccl"):
            speed = dict.fromkeys(("bf16", "fp16", "int8"), 1e9)
            assert pc.plan(name, "100K", world=4, link=link, codec_speed=speed, backend=backend).seconds > 0


def plan_without_the_speed_of_a_fast_cast(rank, n):
    assert pc.plan("bf16", "100K", world=2, link=pc.Link("1gbit"), codec_speed={"int8": 1e9}).seconds > 0


def describe_a_link_with_a_note_and_a_codecs_speed(rank, n):
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "link.json")
        file.write_text(json.dumps({"bandwidth": 1e6, "note": "office, 2nd floor"}), encoding="utf-8")
        assert pc.Link.load(file).bandwidth == 1e6
    Speeds({"topk(0.1)": 1e9, "my_wavelet(3)": 1e9})


def average_along_each_dim_of_a_mesh(rank, n):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "local"))
    _check_mean(pc.chain(pc.bucketize(), pc.average(axis="local"), pc.average(axis="node")), rank, n, group=mesh)


def average_again_after_a_map(rank, n):
    means = pc.chain(pc.average(), pc.stateless(lambda tree: {"x": (tree["x"] - rank).square()}), pc.average())
    assert means({"x": torch.tensor(float(rank))})["x"] == 0.25  # the variance of 0 and 1
