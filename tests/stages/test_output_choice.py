"""Records how a reducer reads each kind of bucket, and where and when its result is written.

No choice changes a result, so only this table notices one that costs a copy or holds more memory.
"""

from typing import NamedTuple
from unittest import mock

import pytest
import torch

import ptcollect as pc
from ptcollect.codecs.cast import Cast
from ptcollect.kernels import gpu, library
from ptcollect.stages.comm.bucket_io import Bucket, choose_output
from ptcollect.stages.comm.chunk import Access
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.context import Axis, Context
from ptcollect.stages.comm.nonfinite import NonFinite
from ptcollect.stages.comm.requests import About
from ptcollect.stages.comm.residual import ResidualReuse, Residuals
from tests.support.unusual_codecs import by_largest, derive

C = pc.codecs
LARGE = 1 << 18  # elements, and 1 MiB of float32
CODECS = {
    "dense": Cast(torch.float32),
    "sqrt8": C.sqrt8(),  # it has a kernel, unlike the others below
    "custom": derive(by_largest, scale_shared_by="block")(),
    "ternary": C.ternary(),
    "topk": C.topk(0.1),
}


class Case(NamedTuple):
    codec: str = "sqrt8"
    numel: int = LARGE
    leaves: int = 1
    dtype: torch.dtype = torch.float32
    layout: str = "contiguous"  # or "channels_last" or "strided"
    device: str = "cpu"  # the leaves of any other device are meta tensors
    kernels: bool = True
    in_stream: bool = False
    shared_memory: bool = False
    access: Access = Access.ANY
    donated: bool = False
    deferred: bool = False  # whether the adapter can write results at the end of the step
    checks_nan: bool = False
    residuals: str | None = None  # "plain", "stored", or if the adapter may update them: "owned" or "handed out"


def make_leaf(case):
    numel, options = (
        case.numel // case.leaves,
        {"dtype": case.dtype, "device": "cpu" if case.device == "cpu" else "meta"},
    )
    if case.layout == "channels_last":
        return torch.empty(numel // 4, 2, 2, 1, memory_format=torch.channels_last, **options)
    return torch.empty(2 * numel, **options)[::2] if case.layout == "strided" else torch.empty(numel, **options)


def make_residuals(case, leaves):
    if case.residuals is None:
        return None
    old = {path: torch.empty(leaf.shape, device=leaf.device) for path, leaf in leaves.items()}
    residuals = Residuals(old, records_rounding=True if case.dtype != torch.float32 else None)
    if case.residuals == "stored":
        residuals.kept_as = lambda path, error: error.bfloat16()
    if case.residuals in ("owned", "handed out"):
        residuals.reuse = ResidualReuse()
        residuals.reuse.adopt(old.values() if case.residuals == "owned" else ())
    return residuals


def describe_choice(case):
    leaves = {f"w{i}": make_leaf(case) for i in range(case.leaves)}
    tensors, residuals = list(leaves.values()), make_residuals(case, leaves)
    context = Context(
        {None: Axis(0, 8)},
        residuals=residuals,
        nonfinite=NonFinite() if case.checks_nan else None,
        deferred=[] if case.deferred else None,
    )
    comm = Comm(About(), 0, 8, CODECS[case.codec], torch.float32, torch.device(case.device), _in_stream=case.in_stream)
    allocate_packet = torch.empty if case.shared_memory else None
    sizes = [leaf.numel() for leaf in tensors]
    bucket = Bucket(leaves, tensors, sizes, sum(sizes), comm, case.donated, context, allocate_packet)
    if residuals is not None:
        bucket._take_residuals(residuals, case.access)
    with (
        mock.patch.object(library, "is_available", return_value=case.kernels),
        mock.patch.object(gpu, "is_available", return_value=case.kernels),
    ):
        output = choose_output(bucket, case.access)
    details = {
        "deferred": output.deferred is not None,
        "packs": output.packs_in_kernel,
        "rounds": output.rounds_in_kernel,
    }
    return ", ".join([output.destination.name, *(name for name, is_set in details.items() if is_set)])


GPU = {"device": "cuda", "in_stream": True}
NATIVE = {"codec": "dense", "access": Access.IN_PLACE, **GPU}
OWNED = {"residuals": "owned", "donated": True}
BF16 = {"dtype": torch.bfloat16, "residuals": "plain"}
CHOICES = [
    # The backend's all-reduce.
    ("BACKEND_SUM", NATIVE),
    ("BACKEND_SUM", NATIVE | {"layout": "strided", "donated": True}),
    ("FLAT_BUFFER", NATIVE | {"leaves": 2}),
    ("FLAT_BUFFER", NATIVE | {"checks_nan": True}),
    ("FLAT_BUFFER", NATIVE | {"residuals": "plain"}),
    ("FLAT_BUFFER", NATIVE | {"dtype": torch.bfloat16, "numel": 2 * LARGE}),
    ("FLAT_BUFFER", NATIVE | {"device": "meta"}),
    # Uncompressed leaves on a CPU.
    ("NEW_TENSORS, packs", {"codec": "dense"}),
    ("FLAT_BUFFER", {"codec": "dense", "numel": LARGE - 1}),
    ("FLAT_BUFFER", {"codec": "dense", "kernels": False}),
    ("FLAT_BUFFER", {"codec": "dense", "donated": True}),
    ("LEAVES, packs", {"codec": "dense", "donated": True, "leaves": 2}),
    ("LEAVES, packs", {"codec": "dense", "donated": True, "layout": "channels_last"}),
    ("LEAVES, packs", {"codec": "dense", "donated": True, "shared_memory": True}),
    ("LEAVES, deferred, packs", {"codec": "dense", "deferred": True}),
    # A codec with a kernel.
    ("NEW_TENSORS", {"numel": 64}),
    ("NEW_TENSORS", GPU),
    ("LEAVES", {"donated": True, "deferred": True}),
    ("LEAVES, deferred", {"deferred": True}),
    ("LEAVES, deferred", GPU | {"deferred": True}),
    ("FLAT_BUFFER", {"dtype": torch.float16}),
    ("FLAT_BUFFER", {"layout": "strided"}),
    ("NEW_TENSORS", {"layout": "channels_last"}),
    ("FLAT_BUFFER", {"layout": "channels_last", "numel": 4}),
    ("FLAT_BUFFER", {"layout": "channels_last", "in_stream": True}),
    # The same codec where the kernels are missing.
    ("FLAT_BUFFER", {"kernels": False, "deferred": True}),
    ("LEAVES", {"kernels": False, "donated": True}),
    ("FLAT_BUFFER", {"kernels": False, "donated": True, "layout": "channels_last"}),
    ("FLAT_BUFFER", GPU | {"kernels": False}),
    ("LEAVES, deferred", GPU | {"kernels": False, "deferred": True}),
    # Codecs without a kernel.
    ("FLAT_BUFFER", {"codec": "custom", "donated": True}),
    ("LEAVES, deferred", {"codec": "custom", "deferred": True}),
    ("FLAT_BUFFER", {"codec": "custom", "deferred": True, "numel": LARGE - 1}),
    ("FLAT_BUFFER", {"codec": "custom", "deferred": True, "kernels": False}),
    ("FLAT_BUFFER", {"codec": "ternary", "deferred": True}),
    ("LEAVES, deferred", GPU | {"codec": "ternary", "deferred": True}),
    ("FLAT_BUFFER", GPU | {"codec": "topk", "deferred": True}),
    # Residuals that are updated in place.
    ("LEAVES_AFTER_RESIDUAL, deferred", OWNED),
    ("LEAVES", OWNED | {"residuals": "handed out"}),
    ("LEAVES", OWNED | {"layout": "channels_last"}),
    ("NEW_TENSORS", OWNED | {"donated": False}),
    ("LEAVES, rounds", OWNED | {"dtype": torch.bfloat16}),
    ("FLAT_BUFFER", OWNED | {"codec": "topk"}),
    ("LEAVES_AFTER_RESIDUAL, deferred", OWNED | GPU | {"codec": "topk", "numel": 64}),
    # Residuals that also take the rounding error of a bfloat16 result.
    ("LEAVES, deferred, rounds", BF16 | {"deferred": True}),
    ("NEW_TENSORS, rounds", BF16 | {"deferred": True, "residuals": "stored"}),
    ("NEW_TENSORS", BF16 | GPU | {"deferred": True}),
    ("NEW_TENSORS", BF16 | {"deferred": True, "access": Access.PART}),
]


@pytest.mark.parametrize(("expected", "facts"), CHOICES)
def test_the_choice_for_a_bucket(expected, facts):
    assert describe_choice(Case(**facts)) == expected
