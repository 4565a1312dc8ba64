"""The compiled kernels address a vector of more than 2**31 elements. Only its last tiles are executed or touched."""

import itertools
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from ptcollect import codecs
from ptcollect.codecs import Hop, Row
from ptcollect.kernels import gpu
from tests.support.hops import KEY, draw_values
from tests.triton_kernels.ptx import launcher

NUMEL, TAIL = 2**31 + 2**20, 2048


def list_last_tiles(columns, rows):
    return itertools.product(columns[-2:], rows[-1:])


@pytest.mark.parametrize("packets", [1, 2])
@pytest.mark.parametrize("name", ["sqrt8", "sqrt4", "bf16"])
def test_the_last_tiles_beyond_int32_equal_the_cpus(name, packets):
    codec = codecs.by_name(name)
    form, width, tail = codec.fused_format, NUMEL // packets, draw_values("normal", TAIL, 0)
    try:
        x, total = torch.empty(NUMEL), torch.empty(width)
        packet = torch.empty(packets * form.count_bytes(width), dtype=torch.uint8)
    except RuntimeError:
        pytest.skip("needs 22 GB of address space")
    x[-TAIL:] = tail
    row = Row.over(x) if packets == 1 else Row.over(x[:-1500], x[-1500:])
    last_tiles = mock.patch.object(launcher, "itertools", SimpleNamespace(product=list_last_tiles))
    with launcher.execute_launches("sm_90"), last_tiles:
        gpu.run_hop(form, Hop(row, out=row, _packets=packets), packet)
        gpu.sum_packets(form, packet[-form.count_bytes(width) :], total, 1.0)
    expected = codec.decode(codec.encode(tail, KEY), TAIL, torch.float32)
    assert torch.equal(x[-TAIL:], expected)
    assert torch.equal(total[-TAIL:], expected)
