"""A feature that needs a newer torch raises before the first step and names that release. From then on, it works."""

import contextlib
import sys
import warnings
from itertools import pairwise
from statistics import median

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.fx.experimental.proxy_tensor import make_fx

import ptcollect as pc
from tests.adapters.replicas import assert_close, take_step, train
from tests.adapters.skips import start_run, train_reference
from tests.support.ranks import on_ranks


def raises_before(release, error=pc.PipelineError):
    if torch.__version__ >= release:
        return contextlib.nullcontext()
    return pytest.raises(error, match=f"needs torch {release} or newer, got .*; upgrade torch, or ")


@on_ranks(2, use=("replicas", "shards", "weights"))
def test_fsdp2(rank, n, use):
    mesh = init_device_mesh("cpu", (1, 2) if use == "shards" else (2, 1), mesh_dim_names=("replicate", "shard"))
    model = fully_shard(torch.nn.Linear(1, 2, bias=False), mesh=mesh)
    handle = None
    with raises_before("2.8" if use == "replicas" or torch.__version__ < "2.8" else "2.9") as caught:
        handle = pc.attach("bf16", model, weights="bf16" if use == "weights" else None)
    if handle is None and use != "replicas":
        caught.match(r"needs torch 2\.9")  # or the user would upgrade twice
    if handle is not None:
        model(torch.full((1, 1), 1.0 + rank)).sum().backward()
        assert model.weight.grad.to_local().eq(1.5).all()


@on_ranks(2, tracer=("fullgraph", "make_fx"))
def test_a_call_inside_a_graph(rank, n, tracer):
    def compute_mean(x):
        return mean(x)

    mean, x = pc.average(), torch.tensor([2.0 * rank])
    with raises_before("2.10" if tracer == "make_fx" else "2.13", Exception):  # the compiler wraps the error
        if tracer == "make_fx":
            assert make_fx(compute_mean)(x)(x).item() == 1
        else:
            assert torch.compile(compute_mean, backend="eager", fullgraph=True)(x).item() == 1


@on_ranks(2)
def test_a_rank_that_skips_a_batch_and_logs_does_not_hang_a_round(rank, n):
    def step_unless_bad(model, optimizer, step, rank, bad):
        if step not in bad.get(rank, ()):
            take_step(model, optimizer, step, rank)

    def step_and_log(*args):
        step_unless_bad(*args, {1: [2]})
        dist.all_reduce(torch.ones(1))

    if torch.__version__ < "2.11":
        warnings.filterwarnings("ignore", ".* the result depends on timing")
    model, optimizer, handle = start_run()
    train(model, optimizer, range(6), step_and_log)
    handle.finish()
    assert_close(model, train_reference(n, 6, {1: [2]}, (4,), step_unless_bad).models[0])


def test_a_step_releases_no_reference_that_it_does_not_own():
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)  # imports the compiler
    pc.attach("sqrt8", model, optimizer)
    counts = []
    for _ in range(300):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        counts.append(sys.getrefcount(None))
    assert median(after - before for before, after in pairwise(counts)) >= 0
