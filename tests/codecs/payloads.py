"""Inputs and round trips shared by the tests of codecs."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

import ptcollect as pc
from tests.support.codec_table import CODECS, KEY, round_trip

C = pc.codecs
F32 = torch.finfo(torch.float32)
SUB = 2.0**-149  # the smallest positive float32

every_codec = pytest.mark.parametrize("codec", CODECS, ids=repr)


def real(numel: int, seed: int = 0, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed), dtype=torch.float64).to(dtype)


def loss(codec: pc.Codec, x: Tensor, key: C.Key = KEY) -> Tensor:
    return round_trip(codec, x, key).double() - x.double()


def rows(x: Tensor, block: int) -> Tensor:
    """Reshape `x` to one block per row, padding the last block with zeros."""
    return torch.nn.functional.pad(x, (0, -x.numel() % block)).view(-1, block)


def is_random(codec: pc.Codec) -> bool:
    return "stochastic=True" in repr(codec) or "randk" in repr(codec)


LONG = 2**19 + 2**16 + 70_001  # a whole group of blocks that are worked on together, and parts of one
