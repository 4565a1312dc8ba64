"""Test that compression over gloo matches the simulator bitwise, in results, states and bytes sent."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

import ptcollect as pc
from tests.support.codec_table import CODECS, REDUCERS, feedback, gradients, same_data
from tests.support.gathering import at_rank_0
from tests.support.ranks import on_ranks

pytestmark = pytest.mark.usefixtures("_transports_in_turn")

# The table of pipelines ---------------------------------------------------------------------------------------------


def signs(tree: dict[str, Tensor]) -> dict[str, Tensor]:
    return {path: leaf.sign() for path, leaf in tree.items()}


PIPELINES: tuple[pc.Pipeline, ...] = (
    *(pc.chain(pc.compress(codec), REDUCERS[i % 3]) for i, codec in enumerate(CODECS[::4])),
    *(feedback(pc.bucketize(200), pc.compress(codec), REDUCERS[i % len(REDUCERS)]) for i, codec in enumerate(CODECS)),
    *(feedback(pc.low_rank(2), pc.bucketize(), pc.compress(codec), REDUCERS[0]) for codec in CODECS[::7]),
    *(feedback(pc.low_rank(1), reducer) for reducer in REDUCERS),
    pc.chain(pc.low_rank(2), REDUCERS[1]),
    pc.partition(
        {
            "m*": feedback(pc.low_rank(2), pc.compress("int8"), pc.ring_reduce()),
            "s*": feedback(pc.bucketize(), pc.compress("sign"), pc.all_to_all_avg()),
            "nothing": feedback(pc.bucketize(), pc.compress("int4"), pc.ring_reduce()),
            "*": pc.all_gather_avg(),
        }
    ),
    pc.piecewise(
        {
            0: pc.ring_reduce(),
            1: feedback(pc.compress("sign"), pc.all_to_all_avg()),
            2: feedback(pc.low_rank(2), pc.compress("int4"), pc.ring_reduce()),
        }
    ),
    pc.chain(pc.error_feedback(0.9, mix=0.5, keep=0.2, store="int8"), pc.compress("int4"), pc.all_to_all_avg()),
    pc.chain(pc.error_feedback(keep=0.9), pc.low_rank(2, update="orthonormal"), pc.ring_reduce()),
    pc.chain(
        pc.error_feedback(0.999),
        pc.tiles(4, basis="dct"),
        pc.compress(pc.codecs.topk(0.25, chunk=16, values=None)),
        pc.senders_avg(),
        pc.stateless(signs),
    ),
    pc.chain(pc.momentum(), feedback(pc.compress("sign"), pc.all_to_all_avg())),
    pc.chain(pc.skip_nonfinite(), feedback(pc.bucketize(), pc.compress("int8"), pc.ring_reduce())),
    pc.chain(pc.skip_nonfinite(), feedback(pc.low_rank(2), pc.all_to_all_avg())),
)


def count_steps(pipeline: pc.Pipeline) -> int:
    """Return the number of steps for which to test `pipeline`.

    Two steps check that the state carries over. A pipeline that reads the step count or has `skip_nonfinite` gets
    three.
    """
    return 3 if pipeline.uses_step or "skip_nonfinite" in pipeline.state_names else 2


def make_gradients(pipeline: pc.Pipeline, rank: int, n: int, step: int) -> dict[str, Tensor]:
    """Return a rank's gradients. If the pipeline has `skip_nonfinite`, the last rank gets a NaN in step 1."""
    tree = gradients(rank, step)
    if step == 1 and rank == n - 1 and "skip_nonfinite" in pipeline.state_names:
        tree["matrix"][1, 1] = float("nan")
    return tree


@on_ranks(2, 3, 2, 2, 4, 2, 2, row=range(len(PIPELINES)))
def test_gloo_matches_the_simulator_bitwise(rank: int, n: int, row: int):
    pipeline = PIPELINES[row]
    scale = 1.0 if "skip_nonfinite" in pipeline.state_names else None  # its NaN is expected
    state, states = pipeline.init(gradients(rank, 0)) if pipeline.stateful else None, None
    for step in range(count_steps(pipeline)):
        trees = [make_gradients(pipeline, each, n, step) for each in range(n)]
        with pc.traffic() as sent:
            tree, state = pipeline.update(trees[rank], state, loss_scale=scale)
        run = at_rank_0(lambda trees=trees, states=states: pc.simulate(pipeline, trees, states, loss_scale=scale))
        states = run.states if pipeline.stateful else None
        assert same_data(tree, run.trees[rank]), (pipeline, step)
        assert same_data(state or {}, run.states[rank]), (pipeline, step)
        assert (sent.bytes, sent.messages, sent.rounds) == (run.bytes[rank], run.messages[rank], run.rounds[rank])


SKIPPING = [pipeline for pipeline in PIPELINES if "skip_nonfinite" in pipeline.state_names]


@on_ranks(2, 3, 4, pipeline=SKIPPING)
def test_nan_on_one_rank_skips_the_step_on_all_ranks(rank: int, n: int, pipeline: pc.Pipeline):
    _, before = pipeline.update(make_gradients(pipeline, rank, n, 0), pipeline.init(gradients(rank, 0)))
    with pc.traffic() as sent, pytest.warns(RuntimeWarning, match="zeros=True"):
        skipped, state = pipeline.update(make_gradients(pipeline, rank, n, 1), before)
    assert all(leaf.isnan().all() for leaf in skipped.values() if leaf.dtype.is_floating_point)
    assert sent.messages > 0  # the NaN propagates in the regular messages
    assert state["skip_nonfinite"] == {"skipped": 1, "in_a_row": 1}
    for key in before.keys() - {"step", "skip_nonfinite"}:
        assert same_data(before[key], state[key]), key
    tree, state = pipeline.update(make_gradients(pipeline, rank, n, 2), state)
    assert state["skip_nonfinite"] == {"skipped": 1, "in_a_row": 0}
    assert all(torch.isfinite(leaf).all() for leaf in tree.values())


def test_exactly_two_tested_pipelines_use_skip_nonfinite():
    assert len(SKIPPING) == 2


def test_sample_gradients_cover_several_shapes_strides_and_dtypes():
    leaves = gradients(0, 0).values()
    assert {leaf.dim() for leaf in leaves} == {0, 1, 2, 3}
    assert any(leaf.numel() == 0 for leaf in leaves)
    assert any(not leaf.is_contiguous() for leaf in leaves)
    assert len({leaf.dtype for leaf in leaves}) == 4
