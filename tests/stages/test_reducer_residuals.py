"""A custom reducer must tell error feedback which elements it encodes, and at which scale."""

import pytest
import torch
from torch.testing import assert_close

import ptcollect as pc

GRADS = torch.randn(3, 48, generator=torch.Generator().manual_seed(0))
INT4 = pc.compress("int4")


@pc.reducer
async def two_round_avg(x, comm, *, omits="", op="mean"):
    def encode(values, **place):
        return comm.encode(values, **{name: value for name, value in place.items() if name != omits})

    me, parts, count = comm.rank, x.tensor_split(comm.size), comm.size if op == "mean" else 1
    peers = [rank for rank in range(comm.size) if rank != me]
    starts = [sum(map(len, parts[:rank])) for rank in range(comm.size)]
    terms = await comm.exchange(
        send={peer: encode(parts[peer], at=starts[peer]) for peer in peers}, recv=dict.fromkeys(peers, len(parts[me]))
    )
    own = encode(sum(map(comm.decode, terms.values()), parts[me]) / count, at=starts[me], scale=1 / count)
    means = await comm.exchange(send=dict.fromkeys(peers, own), recv={peer: len(parts[peer]) for peer in peers})
    return torch.cat([comm.decode(means.get(rank, own)) for rank in range(comm.size)])


@pc.reducer
async def by_halves(x, comm):
    """Its first half needs no offset, because it is a view of the start of x."""
    first, second = x.tensor_split(2)
    means = []
    for own in (comm.encode(first), comm.encode(second, at=len(first))):
        data = await comm.all_gather(own.data)
        means.append(sum(comm.decode(pc.Packet(part, own.numel)) for part in data.chunk(comm.size)) / comm.size)
    return torch.cat(means)


def test_a_part_without_its_offset_raises_only_under_error_feedback():
    with pytest.raises(pc.PipelineError, match=r"got 16 of the 48 elements.*without at=.*test_reducer_residuals.py"):
        pc.simulate(pc.chain(pc.error_feedback(), INT4, two_round_avg("at")), list(GRADS))
    mean = pc.simulate(pc.chain(pc.compress("fp16"), two_round_avg("at")), list(GRADS)).trees[0]
    assert_close(mean, GRADS.mean(0), rtol=0, atol=3e-3)


@pytest.mark.parametrize("reducer", [two_round_avg(), by_halves()], ids=repr)
def test_results_and_residuals_add_up_to_the_mean(reducer):
    run = pc.simulate(pc.chain(pc.error_feedback(), INT4, reducer), [{"w": row} for row in GRADS])
    residuals = torch.stack([state["error_feedback"]["residual"]["w"] for state in run.states])
    assert_close(run.trees[0]["w"] + residuals.mean(0), GRADS.mean(0))


def surround(reducer):
    return pc.chain(pc.scale(2.0), pc.error_feedback(decay=0.9), INT4, reducer, pc.clip_by_global_norm(1.0))


def test_check_pipeline_finds_a_missing_scale_among_other_stages():
    with pytest.raises(AssertionError, match=r"conservation.*two_round_avg.*check comm.encode\(at=, scale=\)"):
        pc.testing.check_pipeline(surround(two_round_avg("scale")), steps=1)


@pytest.mark.parametrize("op", ["mean", "sum"])
def test_check_pipeline_accepts_right_offsets_and_scales(op):
    pc.testing.check_pipeline(surround(two_round_avg(op=op)), steps=1)
