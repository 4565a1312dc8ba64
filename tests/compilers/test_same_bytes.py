"""Tests that Clang and aarch64 builds of the C kernels produce the same bytes as the installed build.

`make test-compilers` runs this on x86-64.
"""

import itertools
import os
import re
import shutil
import subprocess
import sys
from functools import cache, partial
from pathlib import Path

import pytest
import torch

from ptcollect import codecs
from ptcollect.codecs import Hop, Row
from ptcollect.codecs.cast import Cast, GatheringCast
from ptcollect.kernels.dct import try_dct
from ptcollect.kernels.dispatch import try_accumulate, try_decode_and_round, try_hop, try_move_and_decode
from ptcollect.kernels.estimates import try_advance, try_subtract
from ptcollect.kernels.largest import try_largest
from ptcollect.kernels.outer_step import try_outer_step
from ptcollect.transforms.tiles import _round_cosines
from tests.compilers.recording import Call, record_calls
from tests.support.hops import KEY, KINDS, Case, draw_values

ROOT = Path(__file__).parents[2]
SYSROOT = "/usr/aarch64-linux-gnu"
QEMU = ["qemu-aarch64", "-L", SYSROOT]
BUILDS = {
    "clang": ("clang", []),
    "aarch64-gcc": ("aarch64-linux-gnu-gcc", QEMU),
    "aarch64-clang": ("clang --target=aarch64-linux-gnu", QEMU),
}
PACKAGES = {"clang": "clang", "aarch64-linux-gnu-gcc": "gcc-aarch64-linux-gnu", "qemu-aarch64": "qemu-user"}
BLOCK_CODECS = [
    codecs.int8,
    codecs.sqrt8,
    lambda block=32: codecs.sqrt4(block + block % 2),
    lambda block=32: codecs.sqrt5(block + -block % 8),
    codecs.int4,
    codecs.sign,
    codecs.int2,
    codecs.fp4,
    partial(codecs.fp4, "e3m0"),
]
CODECS = [
    *(make(**block) for make in BLOCK_CODECS for block in ({}, {"block": 37})),  # default blocks have their own code
    *(codecs.bf16(), codecs.fp16(), codecs.fp16().scaled(1024.0), Cast(torch.float16), GatheringCast(torch.float32)),
]


def run_hops(kind: str, seed: int) -> None:
    def allocate_packet(size: int) -> torch.Tensor:
        """Allocate a payload buffer of `size` bytes, and register it with the recorder of kernel calls.

        An uncompressed payload is registered as floats, so the bit patterns of its NaNs may differ between builds. A
        compressed payload is compared byte for byte.
        """
        packet = torch.zeros(size // 4) if codec.fused_format.bits == 32 else torch.zeros(size, dtype=torch.uint8)
        packet.data_ptr()
        return packet.view(torch.uint8)

    for codec, dtype in itertools.product(CODECS, [torch.float32, torch.bfloat16]):
        residual, divisor = [("new", 0.75), ("added", 1.0)][seed % 2]
        hop, _ = Case(codec, 1501, kind, seed, (5, 700), 3, dtype, residual=residual, keep=0.3, divisor=divisor).build()
        hop.allocate_packet = allocate_packet
        packet = try_hop(codec, hop)
        assert try_accumulate(codec, packet, hop.x, torch.float32, 0.3, -0.5)
        move = try_move_and_decode if dtype == torch.float32 else try_decode_and_round
        assert move(codec, packet, hop.x, hop.carried)
        image = draw_values(kind, 1080, seed).to(dtype).view(4, 3, 3, 30).permute(0, 3, 1, 2)  # channels_last
        assert try_hop(codec, Hop(Row.over(image), out=Row.over(image), allocate_packet=allocate_packet)) is not None


def run_other_kernels(kind: str, seed: int) -> None:
    x, y, z = (draw_values(kind, 20_011, seed + index) for index in range(3))
    for codec in codecs.topk(1 / 64, chunk=4096), codecs.topk(0.3, chunk=77):
        codec.decode(codec.encode(x, KEY), len(x), x.dtype)
    for values, k in itertools.product([x, x.double()], [1, 300, 15_000]):
        try_largest(values, k)
    for shape, inverse in itertools.product([(2, 2, 64, 64), (3, 7, 3, 50), (2, 3, 17, 24)], [False, True]):
        try_dct(x[: torch.Size(shape).numel()].clone().view(shape), _round_cosines, inverse=inverse)
    try_subtract(x, y)
    try_advance(x, y, *(each.double() / 3 for each in (z, x, y)))
    for momentum, nesterov in (None, False), (z, False), (z, True):
        try_outer_step(x.clone(), y, momentum, 0.7, 0.9, nesterov=nesterov, donated=nesterov)


@cache
def record_kind(kind: str) -> list[Call]:
    runs = itertools.product([run_hops, run_other_kernels], [0, 13])
    return [call for run, seed in runs for call in record_calls(partial(run, kind, seed))]


@pytest.fixture(scope="module", params=BUILDS)
def replay_command(request, tmp_path_factory):
    """Build the C kernels with one compiler, and return the command that replays recorded calls on that build.

    The build runs through setup.py, so that it uses the package's real compiler flags.
    """
    missing = [package for tool, package in PACKAGES.items() if not shutil.which(tool)]
    missing += [] if Path(SYSROOT, "include/stdio.h").exists() else ["libc6-dev-arm64-cross"]
    if missing:
        pytest.exit(f"tools are missing; on Debian: apt install {' '.join(missing)}", returncode=1)
    (compiler, emulator), folder = BUILDS[request.param], tmp_path_factory.mktemp(request.param)
    build = [sys.executable, "setup.py", "-q", "build_ext", "--build-lib", folder, "--build-temp", folder]
    subprocess.run(build, cwd=ROOT, env=os.environ | {"CC": compiler, "LDSHARED": f"{compiler} -shared"}, check=True)
    library = folder / "ptcollect/kernels/compiled.native.so"
    assert library.exists(), f"{compiler} did not build the kernels"  # setup.py only warns
    subprocess.run([*compiler.split(), Path(__file__).with_name("replay.c"), "-o", folder / "replay"], check=True)
    return [*emulator, folder / "replay", library]


def unify_nans(result: bytes, call: Call) -> bytearray:
    """Return `result` with every NaN replaced by one canonical NaN.

    The NaN that an invalid operation gives, and which of two NaNs propagates, depend on the processor.
    """
    memory = bytearray(result)
    for window, dtype in call.floats:
        values = torch.frombuffer(memoryview(memory)[window], dtype=dtype)
        values.masked_fill_(values.isnan(), torch.nan)
    return memory


def test_every_kernel_is_recorded():
    sources = "".join(path.read_text() for path in ROOT.glob("ptcollect/kernels/*.c"))
    exported = set(re.findall(r"^(?:KERNEL\(|EXPORT int )(\w+)", sources, re.MULTILINE))
    assert {call.name for call in record_kind("normal")} == exported


@pytest.mark.parametrize("kind", KINDS)
def test_each_compilers_build_matches_the_installed_kernels_bitwise(replay_command, kind):
    calls = record_kind(kind)
    requests = b"".join(call.request for call in calls)
    output = subprocess.run(replay_command, input=requests, stdout=subprocess.PIPE, check=True).stdout
    bounds = itertools.pairwise(itertools.accumulate((len(call.result) for call in calls), initial=0))
    may_overflow = kind in ("huge", "any bits", "nonfinite", "outliers")  # in fp16
    different = {
        call.name
        for call, (start, stop) in zip(calls, bounds, strict=True)
        if (result := output[start:stop]) != call.result
        and not (may_overflow and unify_nans(result, call) == unify_nans(call.result, call))
    }
    assert not different
