"""Test that real ranks match the simulator in results, traffic and state, over gloo and shared memory."""

from __future__ import annotations

import functools
import gc
import os
import random
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

import ptcollect as pc
from tests.support import oracle
from tests.support.checks import RING, SYNC, all_of, assert_group_averages, collect_assertion_errors, equal
from tests.support.codec_table import same_data
from tests.support.gathering import at_rank_0
from tests.support.ranks import on_ranks
from tests.support.tables import PIPELINES, STATEFUL, TREES, make

pytestmark = pytest.mark.usefixtures("_transports_in_turn")

ROWS = PIPELINES + STATEFUL


def strides(tree: Any) -> list[Any]:
    return [None if leaf is None else leaf.stride() for leaf in oracle.leaves(tree)]


@functools.cache
def simulate_row(row: int, tree: str, n: int) -> pc.Simulation:
    return at_rank_0(lambda: ROWS[row].simulate([make(tree, rank) for rank in range(n)], init_states(row, tree, n)))


def init_states(row: int, tree: str, n: int) -> list[Any]:
    return ROWS[row].begin([make(tree, rank) for rank in range(n)])


ALL_TREES = {"chain(bucketize(64), ring_reduce())", "all_reduce()"}
"""Pipelines that are tested on every pytree. Real ranks flatten pytrees with the same code as the simulator."""


def select_cases(n: int, *trees: str) -> Iterator[tuple[int, str]]:
    """Yield the pipeline index and the input pytree's name for each test case to run on `n` ranks.

    Each pipeline is tested at one world size: 2, 3 or 4. Pipelines that need a mesh get 4 ranks, as two nodes. Inputs
    are assigned round-robin from `trees`, which defaults to the pytrees that contain many kinds of tensors.
    """
    for row, each in enumerate(ROWS):
        if n == (4 if each.mesh else max(2 + row % 3, each.ranks)):
            if not trees and each.id in ALL_TREES:
                yield from ((row, tree) for tree in TREES)
            else:
                turns = trees or ("mixed", "strided", "mixed", "complex")
                yield row, turns[row // 3 % len(turns)]


def test_the_all_trees_constant_names_only_existing_pipelines():
    assert {row.id for row in ROWS} >= ALL_TREES


def assert_matches_simulator(got: Any, row: int, tree: str, rank: int, n: int) -> None:
    """Assert that a real rank's result `got` is bitwise identical to the simulator's result.

    A native all-reduce chooses its own summation order, so its result is instead compared with the float64 reference,
    within a tolerance.
    """
    where = f"{ROWS[row].id} on tree {tree!r}"
    want = simulate_row(row, tree, n).trees[rank]
    if "all_reduce" in ROWS[row].id:
        right = ROWS[row].expected([make(tree, each) for each in range(n)])[rank]
        assert oracle.structure(got) == oracle.structure(want), f"{where}: another structure"
        for i, (leaf, bound) in enumerate(zip(oracle.leaves(got), right, strict=True)):
            wrong = oracle.complaint(leaf, bound) if leaf is not None and bound is not None else None
            assert wrong is None, f"{where}, leaf {i}: {wrong}"
        if tree == "expanded":
            return  # whether elements that were summed apart still repeat is up to the backend
    else:
        equal(got, want, where)
    assert strides(got) == strides(want), f"{where}: strides {strides(got)}, simulated {strides(want)}"


@on_ranks(2, 3, 4)
def test_every_pipeline_matches_the_simulator_on_real_ranks(rank: int, n: int):
    threads, rng = torch.get_num_threads(), torch.get_rng_state()
    complaints: list[str] = []
    for row, tree in select_cases(n):
        local_tree = make(tree, rank)
        before = [None if leaf is None else oracle.bits(leaf) for leaf in oracle.leaves(local_tree)]
        with pc.traffic() as sent:
            got, state = ROWS[row].pipeline.update(
                local_tree, init_states(row, tree, n)[rank], group=ROWS[row].group(n)
            )
        with collect_assertion_errors(complaints):
            assert_matches_simulator(got, row, tree, rank, n)
            assert same_data(state, simulate_row(row, tree, n).states[rank]), f"{ROWS[row].id}: another state"
        where = f"{ROWS[row].id} on tree {tree!r}"
        for count in ("bytes", "messages", "rounds", "agreement_bytes"):
            want = getattr(simulate_row(row, tree, n), count)[rank]
            with collect_assertion_errors(complaints):
                assert getattr(sent, count) == want, f"{where}: {getattr(sent, count)} {count}, simulated {want}"
        after = [None if leaf is None else oracle.bits(leaf) for leaf in oracle.leaves(local_tree)]
        owners = {leaf.untyped_storage().data_ptr() for leaf in oracle.leaves(local_tree) if leaf is not None}
        with collect_assertion_errors(complaints):
            assert before == after, f"{where}: the input changed"
            for leaf in oracle.leaves(got):
                own = leaf is None or not leaf.numel() or leaf.untyped_storage().data_ptr() not in owners
                assert own, f"{where}: the result shares storage with the input"
    assert not complaints, f"{len(complaints)} complaints, the first ones:\n" + "\n".join(complaints[:5])
    assert torch.get_num_threads() == threads, "the thread count changed"
    assert torch.equal(torch.get_rng_state(), rng), "the RNG state changed"
    assert torch.is_grad_enabled(), "the grad mode changed"


@on_ranks(2, 3, 4)
def test_results_with_donated_inputs_match_the_simulator(rank: int, n: int):
    complaints: list[str] = []
    for row, tree in select_cases(n, "mixed", "expanded"):
        state, group = init_states(row, tree, n)[rank], ROWS[row].group(n)
        got, _ = ROWS[row].pipeline.update(make(tree, rank), state, donate=True, group=group)
        with collect_assertion_errors(complaints):
            assert_matches_simulator(got, row, tree, rank, n)
    assert not complaints, f"{len(complaints)} complaints, the first ones:\n" + "\n".join(complaints[:5])


@on_ranks(2, 3, 4)
def test_concurrent_async_calls_match_the_simulator(rank: int, n: int):
    work = list(select_cases(n, "mixed", "complex", "numel_7"))[::2]
    for backwards in (False, True):
        for first in range(6 * backwards, len(work), 12):
            batch = work[first : first + 6]
            with pc.traffic() as sent:
                pending = [
                    ROWS[row].pipeline.start(
                        make(tree, rank), init_states(row, tree, n)[rank], group=ROWS[row].group(n)
                    )
                    for row, tree in batch
                ]
                assert_group_averages(n)  # a plain call takes its turn after those started
                order = list(zip(pending, batch, strict=True))
                for each, (row, tree) in reversed(order) if backwards else order:
                    got, state = each.wait()
                    assert each.done(), "done() after wait()"
                    assert same_data(state, simulate_row(row, tree, n).states[rank]), f"{ROWS[row].id}: another state"
                    assert_matches_simulator(got, row, tree, rank, n)
            own = pc.simulate(RING, [{"w": torch.ones(3)}] * n).bytes[rank]
            want = own + sum(simulate_row(row, tree, n).bytes[rank] for row, tree in batch)
            assert sent.bytes == want, f"{sent.bytes} bytes, simulated {want}"


@on_ranks(2, 3)
def test_exchanges_survive_gc_pressure(rank: int, n: int):
    # Work handles that were garbage-collected hung: gloo#308.
    stop = threading.Event()

    def collect() -> None:
        while not stop.is_set():
            gc.collect()
            time.sleep(0.001)

    gc.collect()
    gc.freeze()  # what earlier tests left on this rank made each collection slow, and this test take up to 20 s
    thread, thresholds = threading.Thread(target=collect), gc.get_threshold()
    gc.set_threshold(10, 2, 2)
    thread.start()
    try:
        trees = [[torch.full((50,), float(r + i)) for i in range(20)] for r in range(n)]
        for pipeline in (pc.ring_reduce(), pc.chain(pc.bucketize(400), pc.all_to_all_avg())):
            want = pc.simulate(pipeline, trees).trees[rank]
            pending = [pipeline.start(trees[rank]) for _ in range(3)]
            for each in pending:
                equal(each.wait()[0], want, repr(pipeline))
    finally:
        stop.set()
        thread.join()
        gc.set_threshold(*thresholds)


@on_ranks(2, 3)
def test_results_do_not_depend_on_timing(rank: int, n: int):
    chance = random.Random(rank)

    def dawdle(tree: Any) -> Any:
        time.sleep(chance.random() * 0.01)
        return tree

    pipeline = pc.chain(
        pc.stateless(dawdle), pc.bucketize(32), pc.ring_reduce(), pc.stateless(dawdle), pc.all_to_all_avg()
    )
    trees = [make("mixed", r) for r in range(n)]
    want = pc.simulate(pipeline, trees).trees[rank]
    for _ in range(2):
        pending = [pipeline.start(trees[rank]) for _ in range(3)]
        for each in pending:
            equal(each.wait()[0], want, "with delays")


@on_ranks(2, 3)
def test_user_all_reduce_works_while_an_async_call_is_in_flight(rank: int, n: int):
    for _ in range(5):
        pending = SYNC.start(make("mixed", rank))
        total = torch.tensor([float(rank)])
        dist.all_reduce(total)
        assert total.item() == n * (n - 1) / 2, f"the user's all_reduce gave {total}"
        equal(pending.wait()[0], pc.simulate(SYNC, [make("mixed", r) for r in range(n)]).trees[rank], "beside it")


@on_ranks(2, 3)
def test_weights_and_missing_leaves_match_the_simulator(rank: int, n: int):
    trees = [make("mixed", r) for r in range(n)]
    for tree in trees:
        del tree["steps"]  # integers have no weighted mean
    weights = [float(r + 1) for r in range(n)]
    want = pc.simulate(SYNC, trees, weights=weights).trees[rank]
    equal(SYNC(trees[rank], weight=weights[rank]), want, "weights")
    equal(SYNC(trees[rank], weight=weights[rank], donate=True), want, "weights, donated")
    trees = [{"w": make("numel_7", r) if r == 1 else None, "x": None, "y": make("numel_8", r)} for r in range(n)]
    equal(SYNC(trees[rank], missing="zeros"), pc.simulate(SYNC, trees, missing="zeros").trees[rank], "missing leaves")
    with pytest.raises(pc.TreeMismatchError, match=all_of("'w'", "None", "rank 0", "rank 1", 'missing="zeros"')):
        SYNC(trees[rank])
    with pytest.raises(ValueError, match=all_of("weight", "zero")):
        SYNC({"w": torch.ones(1)}, weight=0.0)
    assert_group_averages(n)


@on_ranks(2, 3, 4)
def test_sends_and_receives_match_between_peers_in_a_deterministic_order(rank: int, n: int):
    # Batch order differed between ranks: pytorch#161324.
    from ptcollect.engine.distributed import transfers

    os.environ["PTCOLLECT_SHARED_MEMORY"] = "0"  # this test intercepts gloo's calls
    batches: list[list[tuple[str, int, int, int]]] = []
    gloo, post = dist.ProcessGroupGloo, transfers.Transfer.post
    send, receive = gloo.send, gloo.recv
    posting = threading.local()  # ignore other threads, which may be closing an earlier test's connections

    def record_batch(transfer: Any) -> None:
        posting.batch = []
        batches.append(posting.batch)
        post(transfer)
        del posting.batch

    def record_send(self: Any, tensors: list[Tensor], peer: int, tag: int) -> Any:
        if hasattr(posting, "batch"):
            posting.batch.append(("send", peer, tag, tensors[0].nbytes))
        return send(self, tensors, peer, tag)

    def record_receive(self: Any, tensors: list[Tensor], peer: int, tag: int) -> Any:
        if hasattr(posting, "batch"):
            posting.batch.append(("recv", peer, tag, tensors[0].nbytes))
        return receive(self, tensors, peer, tag)

    pc.ring_reduce()(torch.zeros(1))  # connecting sends messages too
    transfers.Transfer.post, gloo.send, gloo.recv = record_batch, record_send, record_receive
    try:
        records = []
        for _ in range(2):
            for row, tree in select_cases(n, "mixed", "numel_1"):
                if not ROWS[row].mesh:  # on a mesh, peers are numbered differently
                    time.sleep(0.002 * random.Random(rank).random())
                    ROWS[row].pipeline.update(make(tree, rank), init_states(row, tree, n)[rank])
            records.append(batches)
            batches = []
    finally:
        transfers.Transfer.post, gloo.send, gloo.recv = post, send, receive
    assert records[0] == records[1], "the order of operations depends on timing"
    assert len(records[0]) > 100, f"only {len(records[0])} batches were recorded"
    for batch in records[0]:
        for kind in ("send", "recv"):
            peers = [peer for what, peer, _, _ in batch if what == kind]
            assert len(peers) == len(set(peers)), f"two {kind}s with one peer in one batch: {batch}"
        assert all(size > 0 for *_, size in batch), f"an empty transfer in {batch}"
        assert all(peer != rank for _, peer, _, _ in batch), f"a transfer to itself in {batch}"
    operations: list[Any] = [None] * n
    dist.all_gather_object(operations, [operation for batch in records[0] for operation in batch])
    for peer in range(n):
        tags = {tag for operation in operations[peer] for tag in operation[2:3]}
        for tag in tags | {operation[2] for operation in operations[rank]}:
            send_sizes = [size for kind, to, t, size in operations[rank] if (kind, to, t) == ("send", peer, tag)]
            receive_sizes = [
                size for kind, source, t, size in operations[peer] if (kind, source, t) == ("recv", rank, tag)
            ]
            assert send_sizes == receive_sizes, (
                f"rank {rank} sends {send_sizes[:9]} to rank {peer} on tag {tag}, which expects {receive_sizes[:9]}"
            )
