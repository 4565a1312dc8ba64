"""`weight=` and `error_feedback` reject a custom reducer only for a real reason, and their advice works."""

import pytest
import torch

import ptcollect as pc


@pc.reducer
async def gathered(x, comm, *, op="mean"):
    data = await comm.all_gather(comm.encode(x).data)
    total = sum(comm.decode(pc.Packet(part, len(x))) for part in data.chunk(comm.size))
    return total if op == "sum" else total / comm.size


@pc.reducer
async def own_codec_avg(x, comm):
    codec = pc.codecs.int8()
    data = await comm.all_gather(codec.encode(x, pc.codecs.Key(0, "", comm.rank, 0)))
    return sum(codec.decode(part, len(x), x.dtype) for part in data.chunk(comm.size)) / comm.size


def test_weights_explain_that_an_option_named_op_is_read_as_the_reduction():
    trees = [torch.zeros(2), torch.full((2,), 4.0)]
    with pytest.raises(ValueError, match=r"its option op='tree' is read as the kind of reduction.*another name"):
        pc.simulate(gathered("tree"), trees, weights=[1, 3])

    @pc.reducer
    async def renamed(x, comm, *, algorithm="tree"):
        return await gathered.function(x, comm, op=algorithm)

    assert pc.simulate(renamed(), trees, weights=[1, 3]).trees[0].tolist() == [3.0, 3.0]


def test_error_feedback_tells_a_reducer_with_its_own_codec_to_take_it_from_compress():
    advice = r"If own_codec_avg\(\) chooses its own codec.*compress\(codec\).*comm\.encode"
    with pytest.raises(pc.PipelineError, match=f"has no compression error to feed back.*{advice}"):
        pc.chain(pc.error_feedback(), own_codec_avg())
    grads = [{"w": torch.tensor([127.0, 0.25, 1.0, 2.0])}] * 2
    run = pc.simulate(pc.chain(pc.error_feedback(), pc.compress("int8"), gathered()), grads)
    assert torch.equal(run.trees[0]["w"], pc.simulate(own_codec_avg(), grads).trees[0]["w"])
    assert run.states[0]["error_feedback"]["residual"]["w"].tolist() == [0.0, 0.25, 0.0, 0.0]
