"""Tests `plan` on multi-node clusters: the host's launch overhead, and estimates from one representative rank."""

import pytest

import ptcollect as pc

LINK = pc.two_level(pc.Link("2400gbit", latency="5us"), pc.Link("25gbit", latency="20us"), ranks_per_node=8)
RING = pc.chain(pc.error_feedback(), pc.bucketize("24MiB"), pc.compress("int8"), pc.ring_reduce())


def test_host_overhead_dominates_a_ring_on_32_nodes_but_not_the_int8_preset():
    ring, ours, native = (
        pc.plan(each, "124M", world=256, link=LINK, backend="nccl")
        for each in (RING, pc.parse("int8"), pc.parse("dense"))
    )
    assert ring.seconds == ring.host_seconds == pytest.approx(sum(ring.stages.values()))
    assert ring.stages["host"] > 0.9 * ring.seconds
    assert "host" not in ours.stages
    assert ring.seconds > native.seconds > 3 * ours.seconds > 3 * ours.host_seconds > 0


@pytest.mark.parametrize("text", ["dense", "int8", "recipes.diloco(10)"])
def test_on_nccl_the_launches_and_the_host_time_do_not_grow_with_the_nodes(text):
    few, many = (pc.plan(pc.parse(text), "124M", world=n, link=LINK, backend="nccl", check="off") for n in (16, 512))
    assert (few.rounds[0], few.host_seconds) == (many.rounds[0], pytest.approx(many.host_seconds))


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
@pytest.mark.parametrize("text", ["dense", "int8", "sign", "topk"])
def test_planning_one_representative_rank_matches_all_ranks_on_several_nodes(text, backend):
    link = pc.two_level(pc.Link("100gbit", latency="10us"), pc.Link("1gbit", latency="100us"), ranks_per_node=3)
    tree = {"large": (5_000_004,), "small": (12, 1000)}
    one, every = (
        pc.plan(pc.parse(text), tree, world=12, link=link, backend=backend, every_rank=each) for each in (False, True)
    )
    assert (one.bytes, one.messages, one.rounds) == (every.bytes, every.messages, every.rounds)
    assert one.host_seconds == pytest.approx(every.host_seconds)
    assert one.seconds == pytest.approx(every.seconds, rel=0.2)


def test_unequal_nodes_are_planned_rank_by_rank():
    options = {"world": 5, "link": pc.Link("1gbit"), "nodes": 3}
    assert len(set(pc.plan(pc.parse("int8"), "1M", **options).bytes)) > 1
    with pytest.raises(pc.PipelineError, match="unequal subgroups of ranks"):
        pc.plan(pc.parse("int8"), "1M", every_rank=False, **options)


def test_delayed_outer_steps_have_the_same_planned_host_cost_on_nccl_and_gloo():
    pipeline = pc.parse("recipes.streaming_diloco(4, delay=1)")
    gloo, nccl = (pc.plan(pipeline, "10M", world=8, link=LINK, backend=each) for each in ("gloo", "nccl"))
    assert (nccl.rounds, nccl.host_seconds) == (gloo.rounds, gloo.host_seconds)
