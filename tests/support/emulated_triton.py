"""Replaces the Triton codec kernels with C kernels on the emulated GPU, because Triton's interpreter is too slow.

The Python code that launches the Triton kernels still runs, and its launches are counted. The C kernels work on the
same memory. The memory traffic counters record one read of each input and one write of each output.
"""

from unittest import mock

from ptcollect.kernels import cpu, gpu
from ptcollect.kernels.gpu import launch_hop as launch_planned_hop
from ptcollect.kernels.gpu import sum_packets as launch_sum
from ptcollect.kernels.hop import Hop
from ptcollect.kernels.hop_layout import describe_hop
from ptcollect.kernels.row import Row
from ptcollect.kernels.self_check import slice_hop
from tests.support import emulated_gpu


def launch_hop(plan, hop, packet):
    form, variant = plan.form, plan.variant
    # A reducer's plan binds its kernels from numbers alone, so they must be those that the operands select.
    assert plan == gpu.plan_hop(describe_hop(form, hop, encodes=packet is not None))
    with mock.patch.object(
        gpu, "launch", side_effect=lambda *args, **constants: emulated_gpu.kernels.update(["triton"])
    ):
        launch_planned_hop(plan, hop, packet)
    width = hop.x.numel // hop._packets
    for index in range(hop._packets):
        part = slice_hop(hop, slice(index * width, (index + 1) * width))
        part.received, place = (
            None if stack is None else emulated_gpu.view_on_host(stack).view(hop._packets, -1)[index]
            for stack in (hop.received, packet)
        )
        cpu.run_hop(form, part, place)
    rows = variant.x and hop.x, variant.carried and hop.carried, variant.adds_residual and hop.residual
    reads = emulated_gpu.find_tensors([hop.received, *(row.split() for row in rows if row)])
    writes = emulated_gpu.find_tensors([packet, *(row.split() for row in (hop.residual, hop.out) if row)])
    emulated_gpu.moved["triton"] += sum(x.nbytes for x in reads + writes)


def sum_packets(form, packets, out, alpha, gap=0):
    with mock.patch.object(
        gpu, "launch", side_effect=lambda *args, **constants: emulated_gpu.kernels.update(["triton"])
    ):
        launch_sum(form, packets, out, alpha, gap)
    total = Row.over(emulated_gpu.view_on_host(out))
    first, *others = emulated_gpu.view_on_host(packets).split(form.count_bytes(out.numel()) + gap)
    cpu.run_hop(form, Hop(total, received=first, keep=0.0, divisor=1 / alpha, out=total), None)
    for packet in others:
        cpu.run_hop(form, Hop(total, received=packet, alpha=alpha, out=total), None)
    emulated_gpu.moved["triton"] += packets.nbytes + out.nbytes
