"""The library equals the plain torch code of examples/plain_core.py, which docs/design.md lists."""

import plain_core
import torch

import ptcollect as pc
from tests.examples.standalone import run_copy
from tests.support.pages import DOCS, read_blocks
from tests.support.ranks import on_ranks
from tests.support.scripts import EXAMPLES

SHAPES = {"fc.weight": (37, 11), "embedding": (1003,), "kernel": (5, 5, 5)}  # neither 3 nor 4 divides the total


def make_grads(rank):
    generator = torch.Generator().manual_seed(rank)
    return {name: torch.randn(shape, generator=generator) for name, shape in SHAPES.items()}


@on_ranks(3, 4)
def test_the_library_equals_the_plain_core_bitwise(rank: int, n: int):
    grads = make_grads(rank)
    mean = {name: torch.stack([make_grads(peer)[name] for peer in range(n)]).mean(0) for name in SHAPES}
    for reducer in ("ring_reduce", "all_to_all_avg"):
        for wire, codec, tolerance in ((torch.float32, pc.chain(), 1e-6), (torch.bfloat16, pc.compress("bf16"), 0.03)):
            expected = plain_core.bucketize(plain_core.compress(wire, getattr(plain_core, reducer)))(grads)
            torch.testing.assert_close(expected, mean, rtol=0, atol=tolerance)
            result = pc.chain(pc.bucketize(), codec, getattr(pc, reducer)())(grads)
            for name in SHAPES:
                assert torch.equal(result[name].view(torch.int32), expected[name].view(torch.int32)), (reducer, wire)
    torch.testing.assert_close(grads, make_grads(rank), rtol=0, atol=0)


def test_the_example_runs_alone():
    assert run_copy("plain_core.py", n=3).count("equals plain torch on 3 ranks") == 2


def test_the_design_page_lists_the_example():
    source = (EXAMPLES / "plain_core.py").read_text(encoding="utf-8")
    core = source[source.index("from collections") : source.index("\n\ndef main")]
    assert read_blocks(DOCS / "design.md", "python")[0].text == core.replace("import ptcollect as pc\n\n", "")
