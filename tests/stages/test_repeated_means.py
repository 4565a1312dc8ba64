"""Two plain means in a row over the same ranks warn, and keep their result."""

import copy
import pickle

import pytest
import torch

import ptcollect as pc

TWICE = "averages twice over the same ranks"


def test_the_four_central_stages_in_one_chain_warn_and_both_means_still_run():
    first = pc.chain(pc.bucketize(), pc.compress("sqrt8"), pc.ring_reduce())
    with pytest.warns(
        UserWarning, match=rf"{TWICE}: ring_reduce\(\) already .* all_to_all_avg\(\) .* keep one"
    ) as seen:
        both = pc.chain(first, pc.all_to_all_avg())
    assert [warning.filename for warning in seen] == [__file__]

    trees = [torch.arange(512.0) * rank for rank in range(2)]
    once = pc.simulate(first, trees)
    again, run = pc.simulate(pc.all_to_all_avg(), once.trees), pc.simulate(both, trees)
    assert torch.equal(run.trees[0], again.trees[0])
    assert run.bytes[0] == once.bytes[0] + again.bytes[0]


@pytest.mark.parametrize(
    "text",
    [
        "chain(average(), average())",
        "chain(all_reduce(), all_gather_avg(), scale(2.0))",
        "chain(ring_reduce(axis='dp'), auto_reduce(axis='dp'))",
        "chain(error_feedback(), bucketize(), compress('int8'), average(), ring_reduce())",
        "chain(compress('bf16')(ring_reduce()), average())",
        "bucketize()(chain(ring_reduce(), all_to_all_avg()))",
    ],
)
def test_any_two_plain_means_warn(text):
    with pytest.warns(UserWarning, match=TWICE):
        pc.parse(text)


def test_a_copy_does_not_warn_again():
    with pytest.warns(UserWarning, match=TWICE):
        both = pc.chain(pc.bucketize(), pc.ring_reduce(), pc.average())
    assert pickle.loads(pickle.dumps(both)) == copy.deepcopy(both) == both


@pytest.mark.parametrize(
    "text",
    [
        "chain(average(axis='local'), average(axis='node'))",
        "chain(average(axis='local'), average())",
        "chain(average(), scale(2.0), average())",
        "chain(average(), compress('bf16'), average())",
        "chain(shard(), average(), average())",
        "chain(local_sgd(4), average(), average())",
        "chain(partition({'a': average(), '*': scale(1.0)}), average())",
        "chain(piecewise({0: average(), 5: gossip_avg()}), average())",
        "chain(gossip_avg(), gossip_avg())",
        "chain(gossip_avg(), average())",
        "chain(reduce_scatter(), gather_shards())",
        "chain(ring_reduce(op='sum'), average())",
        "chain(average(), all_reduce(op='sum'))",
        "chain(all_reduce(op='max'), all_reduce())",
        "chain(median_avg(), average())",
        "chain(average(), broadcast())",
    ],
)
def test_other_sequences_of_reducers_do_not_warn(text):
    pipeline = pc.parse(text)
    assert pickle.loads(pickle.dumps(pipeline)) == pipeline


def test_custom_stages_are_not_judged():
    @pc.reducer
    async def mine(x, comm):
        return x

    @pc.transform(consensus=True)
    async def wrap(tree, reduce):
        return await reduce(tree)

    for stages in ((mine(), pc.average()), (pc.average(), mine()), (wrap(), pc.average(), pc.average())):
        assert len(list(pc.chain(*stages).reducers())) == 2
