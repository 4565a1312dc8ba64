"""Stands in for the Triton hop on the emulated device, where the interpreter would be too slow.

The real launch code runs and is counted. The C kernel computes the values, on the same addresses, and each operand
counts as read or written once.
"""

from unittest import mock

from ptcollect.kernels import cpu, gpu
from ptcollect.kernels.gpu import run_hop as launch_hop
from ptcollect.kernels.gpu import sum_packets as launch_sum
from ptcollect.kernels.hop import Hop
from ptcollect.kernels.row import Row
from tests.support import emulated_gpu


def run_hop(form, hop, packet):
    with mock.patch.object(
        gpu, "launch", side_effect=lambda *args, **constants: emulated_gpu.kernels.update(["triton"])
    ):
        launch_hop(form, hop, packet)
    if hop._received_rows == 1:
        cpu.run_hop(form, hop, packet)
    else:
        width = hop.x.numel // hop._received_rows
        for index, received in enumerate(emulated_gpu.view_on_host(hop.received).chunk(hop._received_rows)):
            row = hop.out[index * width : (index + 1) * width]
            cpu.run_hop(form, Hop(row, received=received, keep=0.0, out=row), None)
    variant = gpu.Variant.of(form, hop, encodes=packet is not None)
    rows = variant.x and hop.x, variant.carried and hop.carried, variant.adds_residual and hop.residual
    reads = emulated_gpu.find_tensors([hop.received, *(row.split() for row in rows if row)])
    writes = emulated_gpu.find_tensors([packet, *(row.split() for row in (hop.residual, hop.out) if row)])
    emulated_gpu.moved["triton"] += sum(x.nbytes for x in reads + writes)


def sum_packets(form, packets, out, alpha):
    with mock.patch.object(
        gpu, "launch", side_effect=lambda *args, **constants: emulated_gpu.kernels.update(["triton"])
    ):
        launch_sum(form, packets, out, alpha)
    total = Row.over(emulated_gpu.view_on_host(out))
    first, *others = emulated_gpu.view_on_host(packets).split(form.count_bytes(out.numel()))
    cpu.run_hop(form, Hop(total, received=first, keep=0.0, divisor=1 / alpha, out=total), None)
    for packet in others:
        cpu.run_hop(form, Hop(total, received=packet, alpha=alpha, out=total), None)
    emulated_gpu.moved["triton"] += packets.nbytes + out.nbytes
