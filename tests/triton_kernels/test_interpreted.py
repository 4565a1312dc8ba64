"""The Triton kernels give the bytes of the eager code. `make test-triton` runs this under TRITON_INTERPRET=1."""

from functools import partial

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from ptcollect import codecs
from ptcollect.codecs.cast import Cast
from ptcollect.kernels import gpu
from ptcollect.kernels.dispatch import run_eagerly
from ptcollect.kernels.self_check import passes_check
from tests.support.hops import Case, assert_matches_eager, cases, seeded

BLOCKS = st.sampled_from([64, 256]) | st.integers(1, 3000)
CODECS = {
    "int8": st.builds(codecs.int8, BLOCKS),
    "int4": st.builds(codecs.int4, BLOCKS),
    "bf16": st.sampled_from([codecs.bf16(), Cast(torch.bfloat16)]),
    "fp16": st.sampled_from([codecs.fp16(), codecs.fp16().scaled(1024.0), Cast(torch.float16)]),
}


@pytest.fixture(autouse=True)
def _allow_overflow():
    with np.errstate(all="ignore"):  # the interpreter computes in numpy
        yield


def run_triton(codec, hop):
    packet = torch.empty(codec.wire_bytes(hop.x.numel), dtype=torch.uint8)
    gpu.run_hop(codec.fused_format, hop, packet)
    return packet


@pytest.mark.parametrize("name", CODECS)
@seeded(50)
@given(data=st.data())
def test_a_hop_gives_the_eager_bytes(name, data):
    assert_matches_eager(data.draw(cases(CODECS[name], 3000)), run_triton)


def test_nibbles_of_several_groups(monkeypatch):
    monkeypatch.setattr(gpu, "TILE", 2**17)  # the interpreter is slow per tile
    assert_matches_eager(Case(codecs.int4(37), 2**19 + 1235, cuts=(5, 2**19)), run_triton)


@pytest.mark.parametrize("name", CODECS)
@pytest.mark.parametrize(("encodes", "keep"), [(True, 0.5), (False, 0.5), (False, 0.0)])
def test_the_check_at_first_use_passes(name, encodes, keep):
    codec = codecs.by_name(name)
    hop, _ = Case(codec, 8, keep=keep, carried=encodes, residual="added" if encodes else None).build()
    variant = gpu.Variant.of(codec.fused_format, hop, encodes=encodes)
    assert passes_check(codec.fused_format, variant, torch.device("cpu"), partial(run_eagerly, codec))
