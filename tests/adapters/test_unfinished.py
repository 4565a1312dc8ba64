"""Tests that a run warns once, with the step count, only if it ends with local steps that were never averaged."""

import gc
import subprocess
import sys

import pytest
import torch.distributed as dist

import ptcollect as pc
from tests.adapters.layouts import record_warnings
from tests.adapters.replicas import build_diloco, build_model, build_sgd, load, save_on_first_rank, train
from tests.support.platforms import LOOPBACK
from tests.support.ranks import in_turn, on_ranks

CASES = {
    "no round": ("recipes.diloco(500)", 7, "7 local steps that the ranks have not averaged, and no round has run"),
    "mid-round": ("recipes.diloco(4)", 9, "with 1 local step that the ranks have not averaged, so"),
    "after a round": ("recipes.diloco(4)", 8, None),
    "local sgd": ("recipes.local_sgd(3)", 5, "with 2 local steps"),
    "streaming": ("chain(streaming_diloco(4, fragments=2), ring_reduce())", 8, "with 3 local steps"),
    "gossip": ('chain(local_sgd(1), gossip_avg("ring"))', 3, "with 3 local steps"),
    "gradients": ("int8", 3, None),
    "no step": ("recipes.diloco(500)", 0, None),
}


def start_run(pipeline, steps, **options):
    model = build_model()
    optimizer = build_sgd(model)
    handle = pc.attach(pipeline, model, optimizer, **options)
    train(model, optimizer, range(steps))
    return model, optimizer, handle


@on_ranks(2, case=CASES, end=("remove", "destroy"))
def test_ending_a_run_warns_with_the_number_of_unaveraged_steps(rank, n, case, end):
    pipeline, steps, expected = CASES[case]
    handle = start_run(pipeline, steps)[2]
    with record_warnings() as texts:
        if end == "remove":
            handle.remove()
            handle.remove()
        del handle
        gc.collect()
        dist.barrier()
        dist.destroy_process_group()
    assert len(texts) == (expected is not None)
    assert all(expected in text and "handle.finish()" in text and end[:-1] in text for text in texts), texts


@on_ranks(2)
def test_unaveraged_steps_warn_only_when_the_handles_own_group_is_destroyed(rank, n):
    own, other = dist.new_group(), dist.new_group()
    start_run("recipes.diloco(500)", 2, group=own)
    dist.destroy_process_group(other)
    dist.barrier()
    with pytest.warns(RuntimeWarning, match="process group is destroyed with 2 local steps"):
        dist.destroy_process_group(own)


@on_ranks(2, last=("finish", "export", "evaluate", "checkpoint"), more=in_turn([0, 0, 0, 0, 1, 1, 1, 1]))
def test_remove_warns_unless_the_run_ended_with_finish_or_an_averaged_export(rank, n, last, more):
    model, optimizer, handle = start_run(build_diloco(8), 3)
    if last == "finish":
        handle.finish()
    elif last == "checkpoint":
        save_on_first_rank(model, optimizer, handle)
    else:
        with handle.averaged():
            model.state_dict() if (last, rank) == ("export", 0) else model.eval()
    train(model, optimizer, range(more))
    with record_warnings() as texts:
        handle.remove()
    count = more + 3 * (last != "finish") if more or last == "checkpoint" or (last, rank) == ("evaluate", 0) else 0
    assert [f"with {count} local step" in text for text in texts] == [True] * bool(count)


@on_ranks(2, more=(0, 2))
def test_a_resumed_run_counts_the_steps_before_its_checkpoint(rank, n, more):
    saved = save_on_first_rank(start_run(build_diloco(8), 3)[2])
    model, optimizer, handle = start_run(build_diloco(8), 0)
    load(saved, handle)
    train(model, optimizer, range(more))
    with record_warnings() as texts:
        handle.remove()
    assert ["with 5 local steps" in text for text in texts] == [True] * bool(more)


@on_ranks(2)
def test_unaveraged_steps_do_not_warn_while_an_exception_propagates(rank, n):
    handle = start_run("recipes.diloco(500)", 2)[2]

    def fail():
        try:
            raise KeyError("batch")
        finally:
            handle.remove()

    with pytest.raises(KeyError, match="batch"):
        fail()


SCRIPT = """
import os, sys, torch, torch.distributed as dist, ptcollect as pc
dist.init_process_group("gloo", init_method=sys.argv[1], rank=int(sys.argv[2]), world_size=2)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
pc.attach("recipes.diloco()", model, optimizer)
model(torch.ones(1)).backward()
optimizer.step()
dist.barrier()
assert not dist.get_rank(), "rank 1 crashes"
"""


def test_process_exit_warns_of_unaveraged_steps_unless_it_crashed(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", LOOPBACK)
    command = [sys.executable, "-c", SCRIPT, (tmp_path / "store").as_uri()]
    processes = [subprocess.Popen([*command, str(rank)], stderr=subprocess.PIPE, text=True) for rank in range(2)]
    ended, crashed = (process.communicate()[1] for process in processes)
    assert "the process exits with 1 local step" in ended
    assert "rank 1 crashes" in crashed
    assert "local step" not in crashed
