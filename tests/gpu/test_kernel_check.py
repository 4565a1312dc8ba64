"""A device kernel runs only after it has matched the eager code on that device."""

import contextlib
import errno
import json
from subprocess import CalledProcessError
from unittest import mock

import pytest
import torch

import ptcollect as pc
from ptcollect.kernels import gpu, self_check
from tests.gpu.devices import DEVICE, emulated_only, run_on_device
from tests.support import emulated_triton
from tests.support.hops import KEY, draw_values


def fail_to_compile(plan, hop, packet):
    raise RuntimeError("no ptxas")


def round_wrongly(plan, hop, packet):
    emulated_triton.launch_hop(plan, hop, packet)
    packet[-1:].add_(1)


def check_kernel(rank, n):
    x = draw_values("normal", 1000, 0)
    cases = [
        (emulated_triton.launch_hop, None),
        (fail_to_compile, "no ptxas"),
        (round_wrongly, "differs from the eager"),
    ]
    for block, (kernel, problem) in enumerate(cases, 64):
        codec, spy = pc.codecs.int8(block), mock.Mock(wraps=kernel)
        with mock.patch.multiple(gpu, is_available=lambda _: True, launch_hop=spy):
            with pytest.warns(RuntimeWarning, match=problem) if problem else contextlib.nullcontext():
                first = codec.encode(x.to(DEVICE), KEY)
            second = codec.encode(x.to(DEVICE), KEY)
        assert spy.call_count == (1 if problem else 3)
        assert torch.equal(first.cpu(), codec.encode(x, KEY))
        assert torch.equal(second.cpu(), first.cpu())


@emulated_only
def test_a_failing_or_wrong_kernel_falls_back_to_eager_with_one_warning():
    run_on_device(1, check_kernel)


PASSING_ERRORS = [
    (OSError(errno.ESTALE, "Stale file handle"), "TRITON_CACHE_DIR"),
    (ImportError("__triton_launcher.so: file too short"), "TRITON_CACHE_DIR"),
    (json.JSONDecodeError("Expecting value", "", 0), "TRITON_CACHE_DIR"),
    (torch.OutOfMemoryError("CUDA out of memory"), "free some memory"),
    (RuntimeError("Triton Error [CUDA]: out of memory"), "free some memory"),
    (MemoryError(), "free some memory"),
    (CalledProcessError(-9, "gcc"), "free some memory"),
]


def list_tries(block, error, failures, uses):
    """Encode `uses` times with a kernel whose first `failures` launches raise. Return the uses that launched it."""
    codec, x, tries = pc.codecs.int8(block), draw_values("normal", 100, 0), []
    expected = codec.encode(x, KEY)

    def launch_hop(plan, hop, packet):
        tries.append(use)
        if len(tries) <= failures:
            raise error
        emulated_triton.launch_hop(plan, hop, packet)

    with mock.patch.multiple(gpu, is_available=lambda _: True, launch_hop=launch_hop):
        for use in range(uses):  # noqa: B007
            assert torch.equal(codec.encode(x.to(DEVICE), KEY).cpu(), expected)
    return sorted(set(tries))


def check_passing_errors(rank, n):
    for block, (error, fix) in enumerate(PASSING_ERRORS, 64):
        assert list_tries(block, error, failures=1, uses=3) == [0, 1, 2]
        with mock.patch.object(self_check, "_advised_fixes", set()), pytest.warns(RuntimeWarning, match=fix) as caught:
            assert list_tries(block + 16, error, failures=3, uses=23) == [0, 1, 5, 21, 22]
        assert len(caught) == 1


@emulated_only
def test_a_passing_error_leaves_no_verdict_and_warns_only_if_it_repeats():
    run_on_device(1, check_passing_errors)


def check_bounded_tries(rank, n):
    with mock.patch.object(self_check, "_BACKOFF", 1), pytest.warns(RuntimeWarning, match="Stale") as caught:
        tries = [list_tries(block, PASSING_ERRORS[0][0], failures=100, uses=20) for block in (64, 65)]
    assert tries == [list(range(8))] * 2
    assert len(caught) == 1


@emulated_only
def test_an_error_that_stays_gets_eight_tries_and_one_warning_for_all_kernels():
    run_on_device(1, check_bounded_tries)


@pytest.mark.parametrize("error", [AssertionError("libcuda.so cannot found!"), RuntimeError("PassManager::run failed")])
def test_a_plain_error_of_tritons_compiler_is_final(error):
    assert self_check._classify_error(error).is_final


def check_fault(rank, n, text):
    x, fault = draw_values("normal", 100, 0).to(DEVICE), RuntimeError(text)
    with (
        mock.patch.multiple(gpu, is_available=lambda _: True, launch_hop=mock.Mock(side_effect=fault)),
        pytest.raises(RuntimeError, match=r"can no longer use it\. Restart with PTCOLLECT_KERNELS=0") as caught,
    ):
        pc.codecs.int8().encode(x, KEY)
    assert caught.value.__cause__ is fault


@emulated_only
@pytest.mark.parametrize(
    "text", ["CUDA error: an illegal memory access was encountered", "Triton Error [CUDA]: misaligned address"]
)
def test_a_fault_of_the_device_raises_because_the_eager_code_cannot_run_either(text):
    run_on_device(1, check_fault, text=text)


def check_capture(rank, n):
    error = PASSING_ERRORS[0][0]
    assert list_tries(64, error, failures=1, uses=1) == [0]
    with mock.patch.object(self_check, "is_capturing", return_value=True):
        assert list_tries(64, error, failures=0, uses=3) == []
    assert list_tries(64, error, failures=0, uses=1) == [0]


@emulated_only
def test_a_try_that_is_due_waits_until_a_capture_has_ended():
    run_on_device(1, check_capture)
