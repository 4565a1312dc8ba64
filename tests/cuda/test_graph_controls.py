"""Tests the CUDA graphs of the stand-in GPUs: replays repeat the device's work, and invalid captures fail."""

import pytest
import torch
import torch.distributed as dist

from ptcollect import codecs
from tests.cuda.graphs import capture_graph
from tests.cuda.process_groups import run_on_gpus
from tests.cuda.standins.counters import read_counters
from tests.support.hops import KEY


def check_replays(rank, n):
    x, total, calls = torch.ones(4, device="cuda"), torch.zeros(4, device="cuda"), []
    dist.all_reduce(total)

    def accumulate():
        calls.append(torch.cuda.is_current_stream_capturing())
        doubled = x * 2
        dist.all_reduce(doubled)  # in another stream, which joins the capture
        return total.add_(doubled).clone()

    graph, result = capture_graph(accumulate)
    assert total.tolist() == [0.0] * 4  # a capture runs nothing
    for value, expected in [(1.0, 6.0), (10.0, 66.0)]:
        x.fill_(value * (rank + 1))
        graph.replay()
        assert result.tolist() == [expected] * 4
    assert calls == [True]
    assert not torch.cuda.is_current_stream_capturing()
    assert read_counters()["graph launches"] == 2


def test_a_replay_repeats_operators_and_collectives_on_new_values_but_no_python():
    run_on_gpus(2, check_replays)


def check_triton(rank, n):
    codec, x = codecs.bf16(), torch.zeros(64, device="cuda")
    codec.encode(x, KEY)  # checks the kernel

    def encode():
        operators = read_counters()["operators"]  # torch 2.6 runs some when a capture begins
        packet = codec.encode(x, KEY)
        assert read_counters()["operators"] == operators  # so Triton has done all the work
        return packet

    graph, packet = capture_graph(encode)
    values = torch.linspace(-3, 3, 64)
    x.copy_(values)
    graph.replay()
    assert torch.equal(packet.cpu(), codec.encode(values, KEY))


def test_a_replay_repeats_a_triton_kernel():
    run_on_gpus(1, check_triton)


def wait_for_stream(x):
    torch.cuda.current_stream().synchronize()


def wait_for_event(x):
    torch.cuda.current_stream().record_event().synchronize()


def leave_stream_unjoined(x):
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        x.add_(1)


def check_invalid_capture(rank, n, mistake, message):
    x = torch.ones(4, device="cuda")
    with pytest.raises(RuntimeError, match=message):
        capture_graph(lambda: mistake(x.mul_(2)))


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (wait_for_stream, "previous error during capture"),
        (wait_for_event, "previous error during capture"),
        (leave_stream_unjoined, "unjoined work"),
    ],
)
def test_an_invalid_capture_fails(mistake, message):
    run_on_gpus(1, check_invalid_capture, backend=None, mistake=mistake, message=message)
