"""Tests the CUDA graphs of the stand-in GPUs: replays repeat the device's work, and invalid captures fail.

On a real GPU, the same tests check that the stand-ins have learned these rules correctly.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist

from ptcollect import codecs
from tests.cuda.graphs import capture_graph
from tests.cuda.process_groups import run_on_gpus
from tests.cuda.standins import findings
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.gpu.devices import needs_standins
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
    if HAS_COUNTERS:
        assert read_counters()["graph launches"] == 2


def test_a_replay_repeats_operators_and_collectives_on_new_values_but_no_python():
    run_on_gpus(2, check_replays)


def check_triton(rank, n):
    codec, x = codecs.bf16(), torch.zeros(64, device="cuda")
    codec.encode(x, KEY)  # checks the kernel

    def encode():
        if not HAS_COUNTERS:
            return codec.encode(x, KEY)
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


def check_mode(rank, n, mode, is_own_thread, is_refused):
    x, event = torch.ones(4, device="cuda"), torch.cuda.current_stream().record_event()
    refusal = pytest.raises(RuntimeError, match="captur") if is_refused else nullcontext()
    capture = torch.cuda.graph(torch.cuda.CUDAGraph(), capture_error_mode=mode)
    with findings.capture("capture") as found, ThreadPoolExecutor(1) as pool, refusal, capture:
        x.mul_(2)
        if is_own_thread:
            event.synchronize()
        else:
            pool.submit(event.synchronize).result()
    if HAS_COUNTERS:
        assert [each.text for each in found] == ["cudaEventSynchronize during a capture"] * is_refused


@pytest.mark.parametrize(
    ("mode", "is_own_thread", "is_refused"),
    [("global", False, True), ("thread_local", True, True), ("thread_local", False, False), ("relaxed", True, False)],
)
def test_the_mode_of_a_capture_decides_which_threads_may_make_unsafe_calls(mode, is_own_thread, is_refused):
    run_on_gpus(1, check_mode, backend=None, mode=mode, is_own_thread=is_own_thread, is_refused=is_refused)


def check_events_and_uploads(rank, n):
    x, source = torch.ones(4, device="cuda"), torch.ones(4).pin_memory()
    earlier = torch.cuda.current_stream().record_event()

    def upload():
        x.copy_(source, non_blocking=True)
        return torch.cuda.current_stream().record_event()

    graph, captured = capture_graph(upload)
    with findings.capture("capture") as found:
        source.zero_()
        graph.replay()
        with pytest.raises(RuntimeError, match="captur"):
            captured.query()
        with pytest.raises(RuntimeError, match="captur"):
            capture_graph(earlier.wait)
    assert [each.text for each in found] == [
        "the pinned source of a captured copy was freed or overwritten",
        "cudaEventQuery on an event of a finished capture",
        "a captured stream waits for an event outside the capture",
    ]


@needs_standins("findings")
def test_events_cannot_cross_the_boundary_of_a_capture_and_changed_uploads_are_reported():
    run_on_gpus(1, check_events_and_uploads, backend=None)


def check_closing(rank, n):
    x = torch.ones(4, device="cuda")
    dist.all_reduce(x)
    graph, _ = capture_graph(lambda: dist.all_reduce(x))
    with ThreadPoolExecutor(1, initializer=torch.cuda.set_device, initargs=(rank,)) as pool:
        closing = pool.submit(dist.destroy_process_group)
        while not (closing.done() or read_counters()["nccl waits for a graph"]):
            time.sleep(0.01)
        assert not closing.done()
        del graph
        closing.result()


@needs_standins("counters")
def test_closing_a_communicator_waits_until_its_graphs_are_destroyed():
    run_on_gpus(2, check_closing)
