"""Tests what `weight=` does to the dtypes of custom transforms, to packets, and to a module's buffers."""

import pytest
import torch

import ptcollect as pc
from tests.support.ranks import on_ranks


@pc.transform(consensus=True, leafwise=True)
async def root_mean_square(tree, reduce):
    squares = await reduce({path: leaf.float().square() for path, leaf in tree.items()})
    return {path: squares[path].sqrt().to(leaf.dtype) for path, leaf in tree.items()}


@pytest.mark.parametrize("before", [pc.chain(), pc.bucketize()], ids=["first", "inside bucketize"])
@pytest.mark.parametrize("reducer", [pc.ring_reduce(), pc.average()], ids=repr)
def test_float32_values_of_a_custom_transform_on_float16_leaves_are_sent_as_float32(before, reducer):
    gradient = torch.tensor([1e-4, 1.0, 300.0], dtype=torch.float16)
    run = pc.simulate(pc.chain(before, root_mean_square(), reducer), [gradient] * 2, weights=[5, 5])
    assert torch.equal(run.trees[0], gradient)


def test_check_pipeline_finds_a_reducer_that_reads_scaled_packets():
    @pc.reducer
    async def gathered_halves(x, comm):
        data = await comm.all_gather(comm.encode(x).data)
        return data.view(torch.float16).view(comm.size, -1).to(x.dtype).mean(0)

    with pytest.warns(RuntimeWarning, match=r"gathered_halves\(\) reads the bytes of a packet.*comm.decode"):
        pc.testing.check_pipeline(pc.chain(pc.compress("fp16"), gathered_halves()), like=torch.zeros(8), steps=1)


ROUNDS = ("chain(local_sgd(1), average())", "chain(diloco(1, outer=sgd(1.0)), average())", "int8")


@on_ranks(2, 3, text=ROUNDS, weights=[(90, 10, 7), (0, 3, 4)])
def test_buffers_are_weighted_and_equal_ones_keep_their_bits(rank, n, text, weights):
    values, constant = (1.0, 11.0, 4.0), torch.linspace(0.1, 7, 50)
    constant[0] = -torch.inf
    pipeline, model = pc.parse(text), torch.nn.BatchNorm1d(1)
    model.register_buffer("constant", constant.clone())
    model.register_buffer("narrow_constant", constant.bfloat16())
    state = pipeline.init(model)
    model.running_mean.fill_(values[rank])
    pc.sync_params(pipeline, model, state, weight=weights[rank])
    expected = sum(value * weight for value, weight in zip(values[:n], weights, strict=False)) / sum(weights[:n])
    assert model.running_mean.item() == pytest.approx(expected, rel=1e-6)
    assert torch.equal(model.constant, constant)
    assert torch.equal(model.narrow_constant, constant.bfloat16())
