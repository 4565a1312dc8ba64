"""Tests that `pc.spmd` returns the ranks' results, re-raises their exceptions, and leaks no process."""

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.support.platforms import needs_linux, needs_posix, needs_proc
from tests.support.ranks import discard, run
from tests.support.scripts import start


def wait_until_gone(pids):
    def is_running(pid):
        try:
            return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
        except OSError:
            return False

    assert pids
    while any(map(is_running, pids)):  # the test's timeout ends this
        time.sleep(0.05)


def test_spmd_ranks_can_run_backward_after_the_parent_process_has_run_backward():
    model, inputs = torch.nn.Linear(3, 1), torch.randn(8, 3)
    (expected,) = torch.autograd.grad(model(inputs).square().mean(), model.weight)

    def step(data, *, sync):
        model(data[dist.get_rank()]).square().mean().backward()
        pc.sync_grads(sync, model)
        return int(os.environ["RANK"]), model.weight.grad

    results = pc.spmd(step, 8)(inputs, sync=pc.ring_reduce())
    torch.testing.assert_close(results, [(rank, expected) for rank in range(8)])
    assert model.weight.grad is None


class TwoPartError(Exception):
    def __init__(self, first, second):
        super().__init__(f"{first} {second}")


def fail_with_key():
    raise KeyError("no such batch")


def fail_unpicklably():
    raise TwoPartError("two", "parts")


@needs_proc
@pytest.mark.parametrize(
    ("failure", "error", "message"),
    [
        (fail_with_key, KeyError, "no such batch"),
        (fail_unpicklably, RuntimeError, "two parts"),
        (lambda: pc.ring_reduce()("text"), TypeError, "expected a torch.Tensor"),
        (threading.Lock, TypeError, "cannot pickle"),
        (lambda: sys.exit(3), RuntimeError, r"SystemExit\(3\)"),
        (lambda: os._exit(7), pc.PeerLostError, "rank 1 died with exit code 7"),
    ],
)
def test_a_ranks_exception_is_reraised_and_no_process_is_leaked(failure, error, message, tmp_path):
    def step():
        child = subprocess.Popen(["sleep", "1000"])
        for pid in (os.getpid(), child.pid):
            (tmp_path / str(pid)).touch()
        dist.barrier()
        return failure() if dist.get_rank() == 1 else pc.ring_reduce()(torch.ones(2))

    with pytest.raises(error, match=message) as caught:
        pc.spmd(step, 2)()
    if error is not pc.PeerLostError:
        assert str(caught.value.__cause__).startswith("on rank 1\nTraceback")
    wait_until_gone([path.name for path in tmp_path.iterdir()])


def test_a_rank_that_skips_backward_and_returns_is_reported():
    def step():
        loss = pc.ring_reduce()(torch.ones((), requires_grad=True), differentiable=True)
        return loss.backward() if dist.get_rank() else None

    with pytest.raises(pc.PeerLostError, match="in the backward pass of ring_reduce"):
        pc.spmd(step, 2)()


@needs_proc
def test_ranks_listen_on_loopback_only():
    def list_listeners():
        own = {path.resolve().name for path in Path("/proc/self/fd").iterdir()}
        rows = [
            line.split() for table in Path("/proc/self/net").glob("tcp*") for line in table.read_text().splitlines()
        ]
        return {row[1] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in own}

    def step():
        pc.ring_reduce()(torch.ones(2))
        return {address.partition(":")[0] for address in list_listeners() - inherited}

    inherited = list_listeners()
    assert pc.spmd(step, 2)() == [{"0100007F"}] * 2  # 127.0.0.1


@needs_posix
def test_a_timeout_names_the_ranks():
    with pytest.raises(TimeoutError, match=r"ranks \[0, 1\] had not returned after timeout=0.5 s"):
        pc.spmd(signal.pause, 2, timeout=0.5)()


@needs_proc
def test_ranks_exit_when_the_parent_is_killed():
    code = "import os, signal, ptcollect as pc; "
    code += "pc.spmd(lambda: (os.write(1, b'%d\\n' % os.getpid()), signal.pause()), 2)()"
    with start("-c", code) as parent:
        lines = (line for line in parent.stdout if line.strip().isdigit())  # gloo prints in torch 2.8 to 2.10
        pids = [int(next(lines)) for _ in range(2)]
        parent.kill()
    wait_until_gone(pids)


@needs_linux("spmd forks only there")
def test_spmd_spawns_instead_of_forking_if_the_parent_has_a_process_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        assert pc.spmd(dist.get_backend, 1, timeout=None)() == ["gloo"]
        with pytest.raises(pc.PipelineError, match="cannot fork because this process has a process group"):
            pc.spmd(print, 2)(threading.Lock())
    finally:
        dist.destroy_process_group()


def look_for_gpus_and_launch(rank, n):
    del os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"]
    torch.cuda.is_available()
    return pc.spmd(torch.cuda._is_in_bad_fork, 1, timeout=None)()


@pytest.mark.skipif(not torch.version.cuda, reason="needs a CUDA build of torch")
def test_ranks_can_use_cuda_after_the_parent_called_cuda_is_available():
    assert run(1, look_for_gpus_and_launch, group=False, new=True) == [[False]]
    discard(1)


@pytest.mark.parametrize("ranks", [0, 2.0, 1000])
def test_invalid_rank_counts_raise(ranks):
    with pytest.raises(ValueError, match=r"spmd\(ranks\)"):
        pc.spmd(print, ranks)


def test_views_of_a_bucket_come_back_as_views():
    def compute_results():
        bucket = torch.arange(12.0) + dist.get_rank()
        views = [bucket[:6].view(2, 3).T, bucket[6::2], bucket.view(torch.int32)[3], bucket[:0]]
        return views, torch.nn.Parameter(bucket.to(torch.float8_e5m2)), bucket[:2].cfloat().mul(1j).conj()

    (views, narrow, conjugate), expected = pc.spmd(compute_results, 2)()[1], torch.arange(1.0, 13.0)
    assert len({view.untyped_storage().data_ptr() for view in views}) == 1
    wanted = [expected[:6].view(2, 3).T, expected[6::2], expected.view(torch.int32)[3], expected[:0]]
    torch.testing.assert_close(views, wanted, check_stride=True)
    assert (narrow.requires_grad, narrow.float()[:4].tolist(), conjugate.tolist()) == (True, [1, 2, 3, 4], [-1j, -2j])


def test_the_temporary_folder_may_have_any_name(tmp_path, monkeypatch):
    (folder := tmp_path / "zoë@corp 100%#?").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(folder))
    assert pc.spmd(dist.get_rank, 2, timeout=30)() == [0, 1]
