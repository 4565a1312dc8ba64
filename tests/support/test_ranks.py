"""Test how the harness in `ranks.py` reports ranks that raise, hang, print or exit."""

from __future__ import annotations

import ctypes
import os
import platform
import shutil
import signal
import time

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

from tests.support import ranks
from tests.support.platforms import needs_proc
from tests.support.ranks import on_ranks, run


@on_ranks(2, 3, 4)
def test_ranks_share_a_working_process_group(rank: int, n: int):
    total = torch.tensor([10.0**rank])
    dist.all_reduce(total)
    assert total.item() == sum(10.0**r for r in range(n))


def ten_times(rank: int, n: int, more: int = 0) -> torch.Tensor:
    return torch.tensor(10 * rank + more)


def test_run_returns_the_result_of_each_rank():
    assert [x.item() for x in run(3, ten_times, {"more": 1})] == [1, 11, 21]


def rank_1(rank: int, n: int, does: str) -> None:
    if rank == 1:
        {
            "raises": lambda: (_ for _ in ()).throw(ValueError("enough")),
            "prints": lambda: print("hello"),
            "waits": lambda: time.sleep(1000),
            "ends": lambda: os._exit(3),
        }[does]()
    elif does in ("raises", "ends"):
        dist.barrier()


@pytest.mark.parametrize(
    ("does", "told"),
    [
        (
            "raises",
            r"--- rank 0\nstill waiting here:[\s\S]*in barrier[\s\S]*--- rank 1[\s\S]*ValueError: enough",
        ),
        ("prints", r"--- rank 1\nprinted:\nhello"),
        pytest.param("waits", r"--- rank 1\nstill waiting here:[\s\S]*rank_1", marks=needs_proc),
        ("ends", r"--- rank 1\nended, exit code 3"),
    ],
    ids=["raises", "prints", "waits", "ends"],
)
def test_rank_failure_is_reported_and_the_next_run_succeeds(does: str, told: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(ranks, "ASLEEP", 3.0)
    with pytest.raises(pytest.fail.Exception, match=told):
        run(2, rank_1, {"does": does})
    assert [x.item() for x in run(2, ten_times)] == [0, 10]


@on_ranks(2, ends={1: 5})
def test_expected_rank_exit_does_not_fail_the_test(rank: int, n: int):
    if rank == 1:
        os._exit(5)


def crash_native_thread(rank: int, n: int, function: str) -> None:
    """Crash by calling a libc function with a null pointer on a native, non-Python thread."""
    import resource  # Windows has none

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    libc, thread = ctypes.CDLL(None), ctypes.c_void_p()
    libc.pthread_create(ctypes.byref(thread), None, getattr(libc, function), None)
    libc.pthread_join(thread, None)


@pytest.mark.skipif(
    platform.libc_ver()[0] != "glibc" or not shutil.which("cc"), reason="needs a C compiler, and names glibc's frames"
)
@pytest.mark.parametrize(("function", "number"), [("pthread_mutex_lock", signal.SIGSEGV), ("abort", signal.SIGABRT)])
def test_a_crash_reports_python_stacks_and_the_native_stack(function: str, number: int):
    report = rf"(?s)exit code -{number}\n.* in crash_native_thread\n.*\nNative stack .*libc\.so\.6\(_*{function}\+"
    with pytest.raises(pytest.fail.Exception, match=report):
        run(1, crash_native_thread, {"function": function})


@on_ranks(2, dim=(0, 1))
def test_dtensor_full_tensor_avoids_the_racy_coalesced_all_gather_of_gloo(rank: int, n: int, dim: int):
    whole = torch.arange(15.0).view(3, 5)
    sharded = distribute_tensor(whole, init_device_mesh("cpu", (n,)), [Shard(dim)])
    with torch.autograd.profiler.profile() as profile:
        assert torch.equal(sharded.full_tensor(), whole)
    assert {event.name for event in profile.function_events if event.name.startswith("c10d::")} == {"c10d::allgather_"}


def leave_a_tensor_with_gloo(rank: int, n: int) -> None:
    dist.all_reduce(torch.ones(1 << 24), async_op=True)


def test_the_next_task_starts_while_a_thread_of_gloo_still_holds_a_tensor():
    run(2, leave_a_tensor_with_gloo, new=True)
    assert [x.item() for x in run(2, ten_times)] == [0, 10]
