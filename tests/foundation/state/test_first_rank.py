"""Checkpoints that the first rank saves alone, with ``state_dict(gather=False)``."""

import warnings

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.support.ranks import on_ranks, run
from tests.support.small_runs import Run, make_model

PIPELINES = {
    "int8": "int8",
    "low_rank": "low_rank",
    "diloco": "recipes.diloco(3)",
    "diloco with feedback": 'chain(diloco(3), error_feedback(), bucketize(), compress("int8"), ring_reduce())',
}


def save_on_first_rank(rank, n, pipeline, folder):
    training = Run(pipeline, make_model(0))
    training.train(0, 4)
    if rank == 0:
        with pc.traffic() as sent:
            torch.save(training.handle.state_dict(gather=False), folder / "sync.pt")
        assert sent.agreement_bytes == sent.bytes == 0
        torch.save(training.copy_training_state(), folder / "training.pt")
    values = training.copy_values()
    training.train(4, 6)  # the ranks are still in step
    return values


def resume(rank, n, pipeline, folder):
    training = Run(pipeline, make_model(1))
    if "diloco" not in pipeline:  # otherwise the handle restores the weights and the optimizer
        training.load_training_state(torch.load(folder / "training.pt", weights_only=True))
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", "only the first of 3 ranks saved the checkpoint of step 4", RuntimeWarning)
        training.handle.load_state_dict(torch.load(folder / "sync.pt", weights_only=True))
        assert training.handle.state["step"] == 4
        return training.copy_values(), training.train(4, 6), len(caught)


@pytest.mark.parametrize(
    ("name", "n"), [("int8", 3), ("int8", 4), ("low_rank", 2), ("diloco", 3), ("diloco with feedback", 1)]
)
def test_all_ranks_resume_from_a_checkpoint_saved_only_by_rank_0(name, n, tmp_path):
    arguments = {"pipeline": PIPELINES[name], "folder": tmp_path}
    first, second, _ = run(3, save_on_first_rank, arguments)
    own = "weights" if "diloco" in name else "residuals"
    assert not torch.equal(first[own], second[own])

    values, weights, warned = zip(*run(n, resume, arguments), strict=True)
    for rank, each in enumerate(values):
        # The mean of the residuals is preserved, with zeros for those that were not saved.
        residuals = first["residuals"].double() * (n / 3 if rank == 0 else 0)
        torch.testing.assert_close(each.pop("residuals"), residuals.float(), rtol=0 if n == 3 else 1e-6, atol=0)
        torch.testing.assert_close(each, {key: first[key] for key in each}, rtol=0, atol=0)
    assert all(torch.equal(each, weights[0]) for each in weights), "step 6 is a round"
    assert max(warned) == 1
    assert n != 3 or warned == (0, 1, 1)


@on_ranks(2, 3)
def test_choco_gossip_cannot_resume_from_a_checkpoint_saved_only_by_rank_0(rank, n, tmp_path):
    training = Run("recipes.choco()", make_model(0))
    training.train(0, 2)
    if rank == 0:
        torch.save(training.handle.state_dict(gather=False), tmp_path / "sync.pt")
    dist.barrier()
    resumed, saved = Run("recipes.choco()", make_model(1)), torch.load(tmp_path / "sync.pt", weights_only=True)
    before = resumed.copy_values()
    if rank > 0:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "only the first of")
            with pytest.raises(
                pc.PipelineError, match=f"missing the per-rank state of rank {rank} of {n}.*on all ranks"
            ):
                resumed.handle.load_state_dict(saved)
        torch.testing.assert_close(resumed.copy_values(), before, rtol=0, atol=0)


@on_ranks(2, pipeline=("int8", "recipes.diloco(3)"))
def test_state_dict_on_only_one_rank_raises_and_suggests_gather_false(rank, n, pipeline):
    training = Run(pipeline, make_model(0))
    training.train(0, 4)
    with pytest.raises(pc.TreeMismatchError, match="gather=False"):
        training.handle.state_dict() if rank == 0 else training.train(4, 24)  # past the postponements
