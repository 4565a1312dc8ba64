"""Test the machine code (SASS) of the Triton kernels, because ptxas may fuse what the PTX keeps apart.

No GPU is needed. `make test-machine-code` runs this file with the Triton of each supported torch.
"""

import re

import pytest
import torch
import triton

from ptcollect import codecs
from ptcollect.kernels import gpu
from tests.support.hops import Case
from tests.triton_kernels.compiler import compile_launches, list_machine_instructions

MINOR_RELEASE = int(triton.__version__.split(".")[1])
EARLIER_GPUS = ["sm_80", "sm_89", "sm_90"]


@pytest.fixture(autouse=True)
def _use_fresh_cache(monkeypatch, tmp_path):
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))


def compile_hop(name, target):
    """Compile the hop with all operands but a divisor, which would keep Triton from pairing some of the products."""
    codec = codecs.by_name(name)
    hop, _ = Case(codec, 8, residual="added", grain=4, divisor=1.0).build()
    with compile_launches(target) as binaries:
        gpu.run_hop(codec.fused_format, hop, torch.empty(codec.wire_bytes(8), dtype=torch.uint8))
    return binaries[0]


def compile_sum(name, target):
    codec = codecs.by_name(name)
    with compile_launches(target) as binaries:
        gpu.sum_packets(codec.fused_format, torch.empty(codec.wire_bytes(8), dtype=torch.uint8), torch.empty(8), 0.5)
    return binaries[0]


def assert_neither_fuses_nor_flushes(binary):
    opcodes = list_machine_instructions(binary)
    assert any(opcode.startswith("STG") for opcode in opcodes), "the listing was not understood"
    assert not [opcode for opcode in opcodes if re.match(r"FFMA|F(ADD|MUL).*\.FTZ", opcode)]


# Blackwell has instructions for pairs of floats. These formats reach every product in the kernels.
@pytest.mark.skipif(MINOR_RELEASE < 3, reason="Blackwell needs Triton 3.3")
@pytest.mark.parametrize(
    ("name", "target"), [("sqrt8", "sm_120"), ("sqrt5", "sm_120"), ("sqrt4", "sm_100"), ("bf16", "sm_120")]
)
def test_the_kernels_for_blackwell_round_each_operation(name, target):
    assert_neither_fuses_nor_flushes(compile_sum(name, target))
    assert_neither_fuses_nor_flushes(compile_hop(name, target))


@pytest.mark.parametrize("target", EARLIER_GPUS)
def test_the_sum_for_earlier_gpus_rounds_each_operation(target):
    assert_neither_fuses_nor_flushes(compile_sum("sqrt8", target))


def test_the_hop_for_earlier_gpus_rounds_each_operation():
    """A hop compiles slowly, and these GPUs have the same scalar arithmetic. So the releases take them in turn."""
    assert_neither_fuses_nor_flushes(compile_hop("sqrt8", EARLIER_GPUS[MINOR_RELEASE % len(EARLIER_GPUS)]))
