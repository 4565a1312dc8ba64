"""Tests that ranks on different hardware decode the same payloads to bitwise identical results."""

import itertools

import pytest
import torch

import ptcollect as pc
from tests.gpu.devices import DEVICE, run_on_device
from tests.support import emulated_gpu
from tests.support.codec_table import CODECS
from tests.support.tables import PIPELINES, STATEFUL


def list_pipelines(n):
    rows = [row for row in PIPELINES + STATEFUL if row.ranks <= n and not row.mesh and "all_reduce" not in row.id]
    reducers = itertools.cycle([pc.ring_reduce(), pc.all_gather_avg(), pc.all_to_all_avg(), pc.capped_avg()])
    pipelines = [row.pipeline for row in rows if row.pipeline.works_on != "parameters"]  # their first steps are local
    pipelines += [pc.chain(pc.compress(codec), reducer) for codec, reducer in zip(CODECS, reducers, strict=False)]
    pipelines += [pc.recipes.diloco(1), pc.recipes.sparse_loco(1), pc.recipes.muloco(1), pc.capped_avg(0.7)]
    return [pipeline for pipeline in pipelines if pipeline.consensus]


def run_pipelines(rank, n):
    emulated_gpu.round_differently()
    device, generator, results = DEVICE if rank else "cpu", torch.Generator().manual_seed(rank), {}
    shapes = {"weight": ((64, 70), torch.float32), "bias": ((300,), torch.float64)}
    start = {name: torch.zeros(shape, dtype=dtype).to(device) for name, (shape, dtype) in shapes.items()}
    tree = {name: torch.randn(x.shape, dtype=x.dtype, generator=generator).to(device) for name, x in start.items()}
    for pipeline in list_pipelines(n):
        out, _ = pipeline.update(tree, pipeline.init(start))
        results[repr(pipeline)] = [leaf.cpu() for leaf in out.values()]
    return results


@pytest.mark.emulation
def test_a_cpu_rank_agrees_with_ranks_that_round_differently():
    on_cpu, *others = run_on_device(3, run_pipelines, backend="gloo")
    differ = [text for text in on_cpu for other in others if not all(map(torch.equal, on_cpu[text], other[text]))]
    assert (differ, len(on_cpu) > 50) == ([], True)
