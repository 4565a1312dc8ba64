"""Test that the memory pool reuses blocks, but never while they are still referenced."""

import io

import pytest
import torch

from ptcollect.kernels import pool

CPU, NUMEL = torch.device("cpu"), 100_001


@pytest.fixture(autouse=True)
def _empty_pool(monkeypatch):
    monkeypatch.setattr(pool, "_pool", pool.Pool())


@pytest.mark.parametrize("refer", [lambda x: x[5:9], torch.Tensor.numpy, torch.Tensor.untyped_storage])
def test_a_block_is_reused_only_after_its_last_reference(refer):
    reference = refer(pool.allocate(NUMEL, torch.float32, CPU).fill_(7))
    other = pool.allocate(NUMEL, torch.float32, CPU)
    assert not other.any()
    del reference
    assert pool.allocate(NUMEL, torch.float32, CPU).eq(7).all()


def test_saving_a_pooled_tensor_does_not_save_the_whole_block():
    torch.save(pool.allocate(NUMEL, torch.float32, CPU), file := io.BytesIO())
    assert torch.load(io.BytesIO(file.getvalue())).untyped_storage().nbytes() == 4 * NUMEL


def test_idle_memory_is_bounded(monkeypatch):
    monkeypatch.setattr(pool, "MAX_IDLE_BYTES", 3 << 20)
    buffers = [pool.allocate(1 << 20, torch.uint8, CPU) for _ in range(8)]
    buffers.clear()
    assert sum(size * len(idle) for size, idle in pool._pool._idle.items()) == 3 << 20


def allocate_results(sizes=(2, 3, 4)):
    return [pool.allocate(size << 20, torch.uint8, CPU) for size in sizes]


def test_regularly_used_blocks_stay_pooled_even_above_the_idle_memory_limit(monkeypatch):
    monkeypatch.setattr(pool, "MAX_IDLE_BYTES", 4 << 20)
    monkeypatch.setattr(pool, "PATIENCE", 5)
    for call in range(10):
        assert [each[:1].add_(1).item() for each in allocate_results()] == [call + 1] * 3  # a new block holds zeros


@pytest.mark.parametrize("later_sizes", [[1], [2] * 6], ids=["the pool grows", "smaller calls follow"])
def test_blocks_that_are_no_longer_needed_are_released(monkeypatch, later_sizes):
    monkeypatch.setattr(pool, "MAX_IDLE_BYTES", 4 << 20)
    monkeypatch.setattr(pool, "PATIENCE", 5)
    allocate_results()
    for size in later_sizes:
        allocate_results([size])
    assert pool._pool.count_idle_bytes() == (4 + size) << 20


def test_blocks_freed_after_releasing_the_pool_are_not_reused():
    buffer = pool.allocate(NUMEL, torch.float32, CPU).fill_(7)
    pool.release_idle_blocks()
    del buffer
    assert not pool.allocate(NUMEL, torch.float32, CPU).any()


LARGE_CALL = [2, 3, 4]


def count_new_blocks(sizes):
    return sum(each[:1].add_(1).item() == 1 for each in allocate_results(sizes))  # a new block holds zeros


def test_the_blocks_of_a_large_call_are_released_after_some_small_calls(monkeypatch):
    monkeypatch.setattr(pool, "MAX_IDLE_BYTES", 4 << 20)
    count_new_blocks([1, *LARGE_CALL])
    assert sum(count_new_blocks([1]) for _ in range(50)) == 0
    assert pool._pool.count_idle_bytes() <= 5 << 20


@pytest.mark.parametrize(("small_calls", "reallocated"), [(8, 0), (50, 2)])
def test_a_loop_of_large_and_small_calls_loses_its_blocks_at_most_once(monkeypatch, small_calls, reallocated):
    monkeypatch.setattr(pool, "MAX_IDLE_BYTES", 5 << 20)
    count_new_blocks([1, *LARGE_CALL])
    loop = [*[[1]] * small_calls, LARGE_CALL]
    assert [sum(map(count_new_blocks, loop)) for _ in range(4)] == [reallocated, 0, 0, 0]


def test_a_call_with_many_buckets_reuses_all_its_blocks(monkeypatch):
    monkeypatch.setattr(pool, "MAX_IDLE_BYTES", 48 << 20)
    assert [count_new_blocks([1] * 48 + [2] * 24) for _ in range(3)] == [72, 0, 0]
