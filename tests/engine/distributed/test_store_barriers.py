"""Test barriers that are built on a `dist.Store` and let a waiting rank cancel its wait.

A barrier completes only when all ranks are waiting at the same time. A completed barrier cannot be canceled.
"""

from concurrent.futures import ThreadPoolExecutor

import torch.distributed as dist

from ptcollect.engine.distributed.gate import StoreBarriers, raise_value
from ptcollect.stages.comm.context import Axis


def build_ranks(n):
    store = dist.HashStore()
    return [StoreBarriers(store, Axis(rank, n)) for rank in range(n)]


def test_a_rank_that_has_withdrawn_does_not_count_toward_the_barrier():
    first, second, third = build_ranks(3)
    assert not first.arrive()
    assert second.has_waiters()
    assert first.leave()
    assert not second.has_waiters()
    assert [second.arrive(), third.arrive(), second.is_open(0)] == [False, False, False]
    assert first.arrive()
    assert [second.is_open(0), second.leave()] == [True, False]
    assert [each.arrivals for each in (first, second, third)] == [1, 1, 1]


def test_concurrent_withdrawals_from_a_barrier_all_succeed():
    *waiters, late = build_ranks(9)
    with ThreadPoolExecutor(8) as pool:
        for _ in range(50):
            assert not any(pool.map(StoreBarriers.arrive, waiters))
            assert all(pool.map(StoreBarriers.leave, waiters))
            assert not late.has_waiters()


def test_a_rank_cannot_leave_a_barrier_that_the_last_rank_completes_concurrently():
    with ThreadPoolExecutor(2) as pool:
        for _ in range(200):
            first, second = build_ranks(2)
            first.arrive()
            has_left, has_opened = pool.submit(first.leave), pool.submit(second.arrive)
            assert has_left.result() != has_opened.result()


def test_the_number_of_store_keys_stays_bounded_over_many_barriers():
    store = dist.HashStore()
    alone = StoreBarriers(store, Axis(0, 1))
    assert all(alone.arrive() for _ in range(3000))
    assert store.num_keys() == 1024


def test_concurrent_increases_of_a_store_value_keep_the_maximum():
    store = dist.HashStore()
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda value: raise_value(store, "key", value), [3, 40, 7, 0, 12]))
    assert store.get("key") == b"40"
