"""Tests that if a rank raises, hangs or dies, its peers' errors name it and the cause, and they recover if possible."""

from __future__ import annotations

import atexit
import os
import signal
import time
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

import ptcollect as pc
from ptcollect.engine.distributed import transfers
from ptcollect.engine.distributed.notes import Notes
from tests.support.checks import RING, SHORT, all_of, assert_group_averages, equal, new_group
from tests.support.platforms import KILLED
from tests.support.ranks import on_ranks

pytestmark = pytest.mark.usefixtures("_transports_in_turn")


@on_ranks(2, 3)
def test_an_invalid_leaf_on_one_rank_raises_on_all_ranks(rank: int, n: int):
    group = new_group()
    for kind, leaf, word in ((TypeError, "1.0", "str"), (TypeError, torch.ones(2).to_sparse(), "sparse")):
        if rank == 1:
            with pytest.raises(kind, match=all_of("'w'", word)):
                RING({"w": leaf}, group=group)
        else:
            with pytest.raises(pc.PeerLostError, match=all_of("rank 1", "'w'", word)):
                RING({"w": torch.ones(2)}, group=group)
        assert_group_averages(n, group)


@on_ranks(2, 3)
def test_the_group_stays_usable_after_all_ranks_raise_the_same_error(rank: int, n: int):
    # One rank may drop its connections while a slower rank is still connecting or in the consistency check.
    group = new_group()
    for turn in range(12):
        with pytest.raises(pc.PipelineError, match=all_of("'flags'")):
            RING({"flags": torch.ones(2).bool()}, group=group)
        with pytest.raises(ValueError, match=all_of("root=9", "0 to")):
            pc.broadcast(root=9)({"w": torch.ones(2)}, group=group)
        if turn % 3 == 0:
            assert_group_averages(n, group)


@on_ranks(2, 3)
def test_an_exception_on_one_rank_fails_the_call_on_all_ranks(rank: int, n: int):
    # Otherwise the other ranks would wait for the group's timeout.
    group = new_group()
    for culprit in range(n):

        def fails(tree: Any, culprit: int = culprit) -> Any:
            if dist.get_rank() == culprit:
                raise ZeroDivisionError(f"rank {culprit} cannot")
            return tree

        fail = pc.stateless(fails)
        pipelines = [
            pc.chain(fail, pc.ring_reduce()),
            pc.chain(fail, pc.bucketize(8), pc.all_to_all_avg()),
            pc.chain(pc.ring_reduce(), fail, pc.all_gather_avg()),
            pc.chain(fail, pc.all_reduce()),
            pc.chain(pc.all_reduce(), fail, pc.all_reduce()),
        ]
        for turn, pipeline in enumerate(pipelines, culprit):
            tree = [torch.ones(5) * i for i in range(4)]
            call = (lambda p, t: p.start(t, group=group).wait()) if turn % 2 else (lambda p, t: p(t, group=group))
            if rank == culprit:
                with pytest.raises(ZeroDivisionError, match=all_of(f"rank {culprit} cannot")):
                    call(pipeline, tree)
            else:
                with pytest.raises(pc.PeerLostError, match=all_of(f"rank {culprit}", "ZeroDivisionError", "cannot")):
                    call(pipeline, tree)
            assert_group_averages(n, group)


@pc.reducer
async def stumbles(x: Tensor, comm: pc.Comm, *, culprit: int = 0) -> Tensor:
    """Send `x` around the ring, and raise on rank `culprit` between two exchanges."""
    left, right = (comm.rank - 1) % comm.size, (comm.rank + 1) % comm.size
    for hop in range(4):
        if hop == 2 and comm.rank == culprit:
            raise KeyError("stumbled")
        await comm.exchange(send={right: comm.encode(x)}, recv={left: x.numel()})
    return x


@on_ranks(2, 3)
def test_an_exception_between_a_reducers_exchanges_propagates_to_all_ranks(rank: int, n: int):
    group = new_group()
    for culprit in (0, n - 1):
        tree = {name: torch.ones(1000) for name in "abcdefgh"}
        if rank == culprit:
            with pytest.raises(KeyError, match="stumbled"):
                stumbles(culprit)(tree, group=group)
        else:
            with pytest.raises(pc.PeerLostError, match=all_of(f"rank {culprit}", "KeyError")):
                stumbles(culprit)(tree, group=group)
        assert_group_averages(n, group)


@on_ranks(2, 3)
def test_a_failed_async_call_does_not_affect_other_pending_calls(rank: int, n: int):
    def fails(tree: Any) -> Any:
        if dist.get_rank() == 0:
            raise ZeroDivisionError("cannot")
        return tree

    group = new_group()
    bad = pc.chain(pc.stateless(fails), RING)
    for _ in range(3):
        pending = [each.start([torch.full((4,), 2.0)], group=group) for each in (RING, bad, RING)]
        equal(pending[0].wait()[0], [torch.full((4,), 2.0)], "before")
        with pytest.raises(ZeroDivisionError if rank == 0 else pc.PeerLostError, match="cannot"):
            pending[1].wait()
        equal(pending[2].wait()[0], [torch.full((4,), 2.0)], "after")


@on_ranks(2, 3)
def test_a_failure_after_peers_have_returned_is_raised_in_the_next_call(rank: int, n: int):
    def fails(tree: Any) -> Any:
        if dist.get_rank() == 0:
            raise ZeroDivisionError("too late")
        return tree

    group = new_group()
    pipeline = pc.chain(pc.gather_avg(), pc.stateless(fails))  # the non-root ranks return once they have sent
    for _ in range(3):
        has_raised = False
        try:
            pipeline([torch.ones(1)], group=group)
        except ZeroDivisionError:
            has_raised = True
        except pc.PeerLostError as error:
            has_raised = True
            assert "too late" in str(error)  # noqa: PT017  (whether a rank raises now depends on timing)
        # The next call raises on every rank, unless every rank has raised already.
        raised_by_rank: list[Any] = [None] * n
        dist.all_gather_object(raised_by_rank, has_raised)
        if all(raised_by_rank):
            assert_group_averages(n, group)
        else:
            with pytest.raises(pc.PeerLostError, match="the previous call failed on rank"):
                RING([torch.ones(1)], group=group)
        assert_group_averages(n, group)


@on_ranks(2, 3)
def test_a_first_call_made_by_only_one_rank_times_out_and_the_group_recovers(rank: int, n: int):
    group = new_group(SHORT)
    if rank == 0:
        with pytest.raises(pc.PeerLostError, match=all_of("rank 0", "did every rank make this call?")):
            RING([torch.ones(1)], group=group)
    dist.barrier()
    assert_group_averages(n, group)


@pytest.mark.usefixtures("_both_transports")
@on_ranks(4)
def test_the_timeout_error_names_the_unresponsive_peer(rank: int, n: int):
    # The group's timeout was ignored: pytorch#165422.
    group, sleeper, write = new_group(SHORT), n - 1, Notes.leave

    def late(*arguments: Any) -> None:  # at a timeout, gloo closes a rank's connections before it can record the cause
        time.sleep(0.4)
        write(*arguments)

    assert_group_averages(n, group)
    with mock.patch.object(Notes, "leave", late), mock.patch.object(transfers, "_HEARSAY", 60.0):
        if rank == sleeper:
            dist.barrier()
            with pytest.raises(pc.PeerLostError, match="rank"):
                RING({"w": torch.ones(4)}, group=group)
        else:
            with pytest.raises(pc.PeerLostError, match=all_of(f"rank {sleeper}", "round ")):
                RING({"w": torch.ones(4)}, group=group)
            dist.barrier()
    assert_group_averages(n, new_group())


@pytest.mark.usefixtures("_both_transports")
@on_ranks(3)
def test_the_error_for_a_peer_that_hangs_mid_call_names_the_rank_round_and_leaf(rank: int, n: int):
    def sleeps(tree: Any) -> Any:
        if dist.get_rank() == n - 1:
            dist.barrier()
        return tree

    group = new_group(SHORT)
    assert_group_averages(n, group)
    # Sleep between two reducers: before the first, the consistency check is pending and there is no leaf to name.
    pipeline = pc.chain(pc.ring_reduce(), pc.stateless(sleeps), pc.all_to_all_avg())
    if rank == n - 1:
        with pytest.raises(pc.PeerLostError, match="rank"):
            pipeline({"b": {"w": torch.ones(8)}}, group=group)
    else:
        with pytest.raises(pc.PeerLostError, match=all_of(f"rank {n - 1}", "round ", "'b.w'", "all_to_all_avg")):
            pipeline({"b": {"w": torch.ones(8)}}, group=group)
        dist.barrier()
    assert_group_averages(n, group)  # on a new private group


@pytest.mark.usefixtures("_both_transports")
@on_ranks(3, ends={1: 0})
def test_peers_raise_if_a_rank_dies_before_the_call(rank: int, n: int):
    used, unused = new_group(), new_group(SHORT)
    assert_group_averages(n, used)
    if rank == 1:
        os._exit(0)
    with pytest.raises(pc.PeerLostError, match="rank"):
        RING({"w": torch.ones(4)}, group=used)
    with pytest.raises(pc.PeerLostError, match="rank"):
        RING({"w": torch.ones(4)}, group=unused)


@pytest.mark.usefixtures("_both_transports")
@on_ranks(4, ends={2: KILLED})
def test_peers_raise_if_a_rank_is_killed_during_the_call(rank: int, n: int):
    def killed(tree: Any) -> Any:
        if dist.get_rank() == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        return tree

    group = new_group()
    assert_group_averages(n, group)
    with pytest.raises(pc.PeerLostError, match="rank"):
        pc.chain(pc.stateless(killed), pc.ring_reduce())({"w": torch.ones(4)}, group=group)


@pytest.mark.usefixtures("_both_transports")
@on_ranks(2, ends={0: 0})
def test_data_from_a_rank_that_exits_right_after_its_call_still_arrives(rank: int, n: int):
    # The peer saw "Connection closed": pytorch#75512.
    tree = {"w": torch.full((500_000,), float(rank))}
    pipeline = pc.gather_avg(root=1)
    if rank == 0:
        pipeline(tree)
        atexit._run_exitfuncs()  # as the interpreter does
        os._exit(0)
    got = pipeline(tree)
    assert bool((got["w"] == 0.5).all()), f"{got}"


def test_an_unreachable_store_is_queried_only_once():
    # Torch prints 20 lines for each failed query.
    store = mock.Mock(check=mock.Mock(side_effect=RuntimeError("Broken pipe")))
    assert Notes(store, 10.0).expect(0.2) is None
    assert store.check.call_count == 1
