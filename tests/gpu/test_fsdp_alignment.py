"""Tests that FSDP2's compressed collectives pad each rank's chunk to 16 bytes on a GPU, without changing results."""

import pytest
import torch

import ptcollect as pc
from ptcollect.reducers.between_shards import AllGather, ReduceScatter
from tests.gpu.devices import DEVICE, ON_STANDINS, needs_streams, run_on_device
from tests.gpu.test_average import use_kernels
from tests.gpu.test_buckets_in_flight import record_requests
from tests.support.codec_table import round_trip
from tests.support.hops import draw_values

pytestmark = needs_streams
WIDTHS = {
    "sqrt8": 5 * 256,
    "sqrt5": 35 * 32,
    "sqrt4": 35 * 32,
    "int4": 17 * 64,
    "fp8": 3 * 256,
}  # odd numbers of scales


def check_alignment(rank, n):
    for name, width in WIDTHS.items():
        codec = pc.codecs.by_name(name)
        assert codec.wire_bytes(width) % 16
        inputs = draw_values("normal", n * n * width, 0).view(n, n, width)  # by rank and shard
        rounded = round_trip(codec, inputs.view(-1)).view(n, n, width)
        requests, recording = record_requests()
        with recording, use_kernels(fused=rank == 0 and (name == "sqrt4" or not ON_STANDINS)):
            means = pc.compress(codec)(ReduceScatter())(inputs[rank].to(DEVICE))
            gathered = pc.compress(codec)(AllGather())(inputs[rank].to(DEVICE), donate=True)
        torch.testing.assert_close(means[rank].cpu(), rounded[:, rank].double().mean(0).float())
        assert torch.equal(gathered.cpu(), rounded[range(n), range(n)])
        assert [(each.kind, each.part % 16) for each in requests] == [("all_to_all", 0), ("all_gather", 0)]


@pytest.mark.emulation
def test_payloads_are_16_byte_aligned_with_and_without_fused_kernels():
    run_on_device(3, check_alignment)
