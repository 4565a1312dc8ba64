"""A device kernel runs only after it has matched the eager code on that device."""

import contextlib
from unittest import mock

import pytest
import torch

import ptcollect as pc
from ptcollect.kernels import gpu
from tests.gpu.devices import DEVICE, emulated_only, run_on_device
from tests.support import emulated_triton
from tests.support.hops import KEY, draw_values


def fail_to_compile(form, hop, packet):
    raise RuntimeError("no ptxas")


def round_wrongly(form, hop, packet):
    emulated_triton.run_hop(form, hop, packet)
    packet[-1:].add_(1)


def check_kernel(rank, n):
    x = draw_values("normal", 1000, 0)
    cases = [(emulated_triton.run_hop, None), (fail_to_compile, "no ptxas"), (round_wrongly, "differs from the eager")]
    for block, (kernel, problem) in enumerate(cases, 64):
        codec, spy = pc.codecs.int8(block), mock.Mock(wraps=kernel)
        with mock.patch.multiple(gpu, is_available=lambda _: True, run_hop=spy):
            with pytest.warns(RuntimeWarning, match=problem) if problem else contextlib.nullcontext():
                first = codec.encode(x.to(DEVICE), KEY)
            second = codec.encode(x.to(DEVICE), KEY)
        assert spy.call_count == (1 if problem else 3)
        assert torch.equal(first.cpu(), codec.encode(x, KEY))
        assert torch.equal(second.cpu(), first.cpu())


@emulated_only
def test_a_failing_or_wrong_kernel_falls_back_to_eager_with_one_warning():
    run_on_device(1, check_kernel)
