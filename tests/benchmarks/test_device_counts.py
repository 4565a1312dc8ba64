"""What a step asks of a GPU and its links in a large NCCL job, in the exact counts of `benchmarks/cluster`."""

import functools
import multiprocessing
from concurrent.futures import ProcessPoolExecutor

import pytest

from benchmarks.cluster.device_bounds import LIMITS
from benchmarks.cluster.device_counts import count_step
from benchmarks.cluster.null_device import compile_device, find_compiler
from benchmarks.cluster.recorded_training import STOCK, Case, record_training
from tests.support.platforms import needs_linux

pytestmark = [
    needs_linux("the recording device and fork"),
    pytest.mark.skipif(find_compiler() is None, reason="needs a C++ compiler for the recording device"),
]


@pytest.fixture(scope="module")
def count(tmp_path_factory):
    """Records each case once. A fresh process forks for it, because this one may have threads and other devices."""
    library = compile_device(tmp_path_factory.mktemp("recording_device"), records=True)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        yield functools.cache(lambda case: count_step(pool.submit(record_training, library, case).result(), case))


def test_the_counts_of_stock_ddp_are_those_of_its_all_reduces(count):
    counts = count(Case("llama1b", "ddp", STOCK))
    assert (counts.rest, counts.within, counts.uplink) == pytest.approx((2, 2 * 7 / 8, 2 * 7 / 8), rel=1e-3)
    assert counts.late_share == pytest.approx(128256 * 2048 / 1_235_814_400, rel=1e-3)  # the tied embedding


@pytest.mark.parametrize("limit", LIMITS, ids=lambda limit: f"{limit.case}, {limit.quantity}")
def test_bytes_overlap_and_memory_are_bounded(count, limit):
    bound = limit.check(count)
    assert bound.is_met, str(bound)
