"""Tests what a warm step leaves out on the host: Triton's JIT, uploads, events for each parameter, and deep stacks."""

import traceback
from pathlib import Path
from unittest import mock

import torch
from torch import nn
from triton.compiler import CompiledKernel
from triton.runtime.jit import JITFunction

import ptcollect as pc
from ptcollect.kernels import address_tables, gpu, self_check
from ptcollect.kernels.hop import Hop
from ptcollect.kernels.row import Row
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.support.hops import KEY, draw_values

KERNELS = {"PTCOLLECT_KERNELS": "1"}
PACKAGE = str(Path(pc.__file__).parent)


def count_jit_launches(codec):
    """Encode twice on the GPU, compare with the CPU, and return how often the second launch has used the JIT."""
    for seed in range(2):
        x = draw_values("normal", 1000, seed)
        with mock.patch.object(JITFunction, "run", autospec=True, side_effect=JITFunction.run) as jit:
            assert torch.equal(codec.encode(x.cuda(), KEY).cpu(), codec.encode(x, KEY))
    assert self_check.verdicts
    assert all(self_check.verdicts.values())
    return jit.call_count


def check_launchers(rank, n):
    assert count_jit_launches(pc.codecs.int8()) == 0
    with mock.patch.object(CompiledKernel, "__getitem__", side_effect=TypeError("another interface")):
        assert count_jit_launches(pc.codecs.int8(64)) == 1


def test_a_kernel_is_launched_through_its_binary_or_else_by_the_jit():
    run_on_gpus(1, check_launchers, backend=None, environment=KERNELS)


def check_uploads(rank, n):
    codec, flat = pc.codecs.int8(), draw_values("normal", 1000, 0)
    on_device = flat.cuda()

    def count_uploads(*windows):
        misses = address_tables.upload_table.cache_info().misses
        packet = codec.hop(Hop(Row.over(*(on_device[window] for window in windows))), KEY)
        assert torch.equal(packet.cpu(), codec.encode(torch.cat([flat[window] for window in windows]), KEY))
        return address_tables.upload_table.cache_info().misses - misses

    count_uploads(slice(400), slice(600, 1000))  # the kernel's check has tables too
    assert count_uploads(slice(400), slice(600, 1000)) == 0
    assert count_uploads(slice(400), slice(500, 900)) == 1
    assert count_uploads(slice(300), slice(500, 1000)) == 1  # the same addresses
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        assert count_uploads(slice(400), slice(600, 1000)) == 1


def test_an_address_table_is_uploaded_again_only_if_it_has_changed():
    run_on_gpus(1, check_uploads, backend=None, environment=KERNELS)


def build_layers(count):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(8, 8) for _ in range(count))).cuda()


def run_backward(model):
    model(torch.ones(8, device="cuda")).sum().backward()


def count_events(layers):
    model = build_layers(layers)
    handle, record = pc.attach("sqrt8", model), torch.cuda.Stream.record_event
    for _ in range(3):
        with mock.patch.object(torch.cuda.Stream, "record_event", autospec=True, side_effect=record) as spy:
            run_backward(model)
    handle.remove()
    return spy.call_count


def check_events(rank, n):
    assert 0 < count_events(20) == count_events(2)


def test_the_events_of_a_plain_module_do_not_grow_with_the_parameters_in_a_bucket():
    run_on_gpus(2, check_events, environment=EAGER)


def check_depth(rank, n):
    model = nn.parallel.DistributedDataParallel(build_layers(4), bucket_cap_mb=1e-5)
    pc.attach('chain(bucketize(device_cap="1KiB"), compress("sqrt8"), average())', model)
    for _ in range(2):
        run_backward(model)
    launch, depths = gpu.launch, []

    def measure_and_launch(*arguments):
        frames = [frame for frame in traceback.extract_stack() if frame.filename.startswith(PACKAGE)]
        depths.append(len(frames) + 1)  # with `launch`
        launch(*arguments)

    with mock.patch.object(gpu, "launch", measure_and_launch):
        run_backward(model)
    assert 0 < max(depths) <= 22, depths


def test_the_kernels_of_a_bucket_are_reached_in_few_frames():
    run_on_gpus(3, check_depth, environment=KERNELS)
