"""The Triton kernels compile for A100, H100 and MI300, with IEEE arithmetic. Needs no GPU."""

import re

import pytest
import torch
import triton
from triton.backends.compiler import GPUTarget

from ptcollect import codecs
from ptcollect.kernels import gpu, triton_hop
from tests.support.hops import Case

TARGETS = {"sm_80": ("cuda", 80, 32), "sm_90": ("cuda", 90, 32), "gfx942": ("hip", "gfx942", 64)}
TYPES = {torch.int64: "*i64", torch.float32: "*fp32", torch.int16: "*i16", torch.int8: "*i8", int: "i32", float: "fp32"}


@pytest.mark.parametrize("target", TARGETS)
@pytest.mark.parametrize("name", ["int8", "int4", "bf16", "fp16"])
def test_the_kernels_compile(name, target, monkeypatch, tmp_path):
    compiled = []

    def compile_instead(kernel_name, device, programs, *args, **constants):
        kernel = getattr(triton_hop, kernel_name)
        arguments = dict(zip(kernel.arg_names, args, strict=False))
        constants |= {key: None for key, value in arguments.items() if value is None}
        types = {key: TYPES.get(getattr(value, "dtype", type(value))) for key, value in arguments.items()}
        source = triton.compiler.ASTSource(kernel, types | dict.fromkeys(constants, "constexpr"), constants)
        compiled.append(triton.compile(source, GPUTarget(*TARGETS[target]), {"enable_fp_fusion": False}).asm)

    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(gpu, "launch", compile_instead)
    codec, dtype = codecs.by_name(name), torch.bfloat16 if target == "sm_90" else torch.float32
    hop, _ = Case(codec, 8, dtype=dtype, residual="added").build()
    gpu.run_hop(codec.fused_format, hop, torch.empty(codec.wire_bytes(8), dtype=torch.uint8))
    gpu.run_hop(codec.fused_format, Case(codec, 8, keep=0.0, residual=None).build()[0], None)
    assert len(compiled) == (3 if name == "int4" else 2)
    for code in compiled:
        assert code["hsaco" if target == "gfx942" else "cubin"]
        assert not re.search(r"fma\.|\.ftz|div\.(full|approx)", code.get("ptx", ""))
