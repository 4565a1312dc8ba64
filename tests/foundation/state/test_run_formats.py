"""Tests that training-run checkpoints of every released format load and resume with the recorded results.

The frameworks' checkpoints are resumed in tests/integrations/check_common.py.
"""

import tempfile
import warnings
from pathlib import Path

import torch

from tests.foundation.state.fixtures import list_formats, write_edits, write_first_writes, write_runs
from tests.support.ranks import on_ranks


def test_every_format_has_a_fixture():
    fixtures = {name.partition("/")[0] for name in write_runs.list_saved_runs("attach")}
    assert fixtures == {f"runs{version}" for version in list_formats(2)}


@on_ranks(write_runs.RANKS, name=write_runs.list_saved_runs("attach", "rounds", "pickle"))
def test_saved_runs_of_every_format_resume_with_the_recorded_weights(rank, n, name):
    warnings.filterwarnings("ignore", ".* that the ranks have not averaged")  # the runs end between rounds
    with tempfile.TemporaryDirectory() as folder:
        write_runs.assert_run_continues(name, folder)


@on_ranks(write_runs.RANKS, version=list_formats(2), wrapper=("module", "ddp"))
def test_a_residual_saved_with_unpadded_quantization_blocks_is_fully_applied(rank, n, version, wrapper):
    run = write_runs.AttachedRun(write_runs.SETUPS[f"int8_{wrapper}"], resume=True)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, write_runs.extract_run(f"runs{version}/attach/int8_{wrapper}_file", folder))
        saved = torch.load(path / "run.pt", weights_only=True)["sync"]
        run.load_file(path)
    residuals = [saved[f"rank{each}"][0]["error_feedback"]["residual"] for each in range(n)]
    unsent = {name: sum(each[name].double() for each in residuals) / n for name in residuals[0]}
    assert all(value.abs().max() > 1e-5 for value in unsent.values())
    for step in range(3):
        run.model.zero_grad()
        (1e-20 * write_runs.compute_loss(run.model, write_runs.make_batch(step))).backward()  # at 0, residuals wait
        run.optimizers[0].step()
        for name, param in run.layers.named_parameters():
            unsent[name] -= param.grad
    assert all(value.abs().max() < 1e-9 for value in unsent.values())


@on_ranks(1, 2, version=list_formats(6))
def test_edits_before_a_save_stay_in_every_format(rank, n, version):
    model, optimizer, handle = write_edits.start()
    handle.load_state_dict(torch.load(Path(write_edits.__file__).with_name(f"edits{version}.pt"), weights_only=True))
    write_edits.train(model, optimizer, 2)
    momentum = handle.state["diloco"]["outer"]["momentum"]
    assert [bool(momentum[f"{index}.weight"].any()) for index in range(3)] == [False, False, True]
    assert model[0].weight[0, 1].abs() < 1e-4
    assert model[1].weight[::2].abs().max() < 1e-4


@on_ranks(1)
def test_format_6_shows_no_edit_in_the_samples_of_a_schedule_free_evaluation(rank, n):
    model, optimizer, handle = write_edits.start()
    saved = torch.load(Path(write_edits.__file__).with_name("edits6.pt"), weights_only=True)
    saved["replicas"]["rank0"][0]["replica"]["optimizers"][0]["state_dict"]["param_groups"][0]["train_mode"] = False
    handle.load_state_dict(saved)
    write_edits.train(model, optimizer, 2)
    momentum = handle.state["diloco"]["outer"]["momentum"]
    assert [bool(momentum[f"{index}.weight"].any()) for index in range(3)] == [False, True, True]


@on_ranks(2, version=list_formats(6), loop=write_first_writes.LOOPS)
def test_a_loop_that_writes_before_its_first_step_goes_on_as_its_release_did(rank, n, version, loop):
    run = torch.load(write_first_writes.locate(version), weights_only=True)[loop]
    model, optimizer, handle = write_first_writes.start(loop)
    handle.load_state_dict(run["sync"])
    weights = write_first_writes.train_to_end(loop, model, optimizer, handle)
    torch.testing.assert_close(weights, run["end"], rtol=0, atol=1e-5)


@on_ranks(2, version=list_formats(6))
def test_a_layer_that_is_reset_directly_after_a_resume_is_an_edit_in_every_format(rank, n, version):
    run = torch.load(write_first_writes.locate(version), weights_only=True)["clamp first"]
    model, optimizer, handle = write_first_writes.start("clamp first")
    handle.load_state_dict(run["sync"])
    model[2].weight.data.neg_()
    write_first_writes.train("clamp first", model, optimizer, range(2))
    momentum = handle.state["diloco"]["outer"]["momentum"]
    assert [name for name, value in momentum.items() if not value.any()] == ["2.weight"]
    handle.remove()
