"""Tests the NCCL optimizations of `average`: in-place sums, aligned chunks, split buckets and two buckets in flight."""

import os
from unittest import mock

import pytest
import torch
from torch import nn

import ptcollect as pc
from ptcollect.engine.distributed.transfers import Transfer
from ptcollect.stages.comm import chunk as pieces
from tests.gpu.devices import DEVICE, ON_STANDINS, needs_streams, reuses_ranks, run_on_device
from tests.gpu.test_average import use_kernels

pytestmark = [needs_streams, reuses_ranks]


class Net(nn.Module):
    """A model whose parameter gradients equal its inputs and become ready in reverse parameter order."""

    def __init__(self, sizes):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(size) for size in sizes)

    def forward(self, grads):
        return sum((weight * grad.to(DEVICE)).sum() for weight, grad in zip(self.weights, grads, strict=True))


def draw(sizes, rank, step=0):
    """Return random gradients that are multiples of 2**-4, whose sums are exact in any order, even in bfloat16."""
    generator = torch.Generator().manual_seed(100 * step + rank)
    return [torch.randint(-16, 16, (size,), generator=generator) / 16 for size in sizes]


def compute_mean(sizes, weights, step=0):
    drawn = [torch.cat(draw(sizes, rank, step)).double() * weight for rank, weight in enumerate(weights)]
    return sum(drawn) / sum(weights)


def record_requests():
    """Return a list, and a context manager that appends each communication request launched on a GPU stream to it."""
    requests, post = [], Transfer.post

    def record(transfer):
        requests.extend([transfer.request] * transfer.in_stream)
        post(transfer)

    return requests, mock.patch.object(Transfer, "post", record)


def check_dense(rank, n, dtype):
    sizes = (1 << 19, 7, 300, (1 << 19) + 3)
    expected = compute_mean(sizes, [1] * n)
    for donate, is_strided in ((True, False), (False, False), (True, rank == 0)):
        tree = [leaf.to(DEVICE, dtype) for leaf in draw(sizes, rank)]
        if is_strided:
            tree[0] = tree[0].repeat_interleave(2)[::2]
        requests, recording = record_requests()
        with recording:
            result = pc.parse("dense")(tree, donate=donate)
        tolerance = 4 * torch.finfo(dtype).eps if n == 3 else 0
        torch.testing.assert_close(torch.cat(result).cpu().double(), expected, rtol=0, atol=tolerance)
        (request,) = requests
        addresses = {each.data_ptr() for each in (request.tensor, *request.others)}
        assert ({tree[0].data_ptr(), tree[3].data_ptr()} <= addresses) == (donate and not is_strided)
        assert donate or torch.equal(torch.cat(tree).cpu().float(), torch.cat(draw(sizes, rank)))


@pytest.mark.parametrize(("n", "dtype"), [(2, torch.bfloat16), (3, torch.float32)])
def test_large_dense_tensors_are_all_reduced_in_place_by_one_launch(n, dtype):
    run_on_device(n, check_dense, dtype=dtype)


def train(rank, n, sizes, pipeline, **options):
    """Run three DDP backward passes with `pipeline`, and return the communication requests of the last pass.

    Also check that the error-feedback residuals account for the whole compression error.
    """
    net = Net(sizes).to(DEVICE)
    model = nn.parallel.DistributedDataParallel(net, bucket_cap_mb=1e-3)
    handle, missing = pc.attach(pipeline, model, **options), 0
    weights = [1 + each for each in range(n)] if options else [1] * n
    for step in range(3):
        requests, recording = record_requests()
        model.zero_grad()
        with recording:
            hook = net.weights[0].register_hook(lambda _, requests=requests: requests.append("last gradient"))
            model(draw(sizes, rank, step)).backward()
            hook.remove()
        missing += compute_mean(sizes, weights, step) - torch.cat([each.grad for each in net.weights]).cpu()
    residual = torch.cat(list(handle.state["error_feedback"]["residual"].values()))
    torch.testing.assert_close(pc.all_to_all_avg()(residual).cpu().double(), missing, rtol=0, atol=1e-5)
    assert missing.abs().max() < 0.2
    handle.remove()
    return requests


def check_two_levels(rank, n):
    os.environ["GROUP_RANK"] = str(rank // 2)
    pipeline = pc.chain(pc.error_feedback(), pc.compress("int8"), pc.average())
    with use_kernels(fused=not ON_STANDINS):
        requests = train(rank, n, [70_001] * 3, pipeline, weight=lambda: 1 + rank)
    names = [each if isinstance(each, str) else (each.kind, each.ranks[1] - each.ranks[0]) for each in requests]
    scatter, gather, between = ("reduce_scatter", 1), ("all_gather", 1), [("all_to_all", 2), ("all_gather", 2)]
    following = [scatter, gather, *between]  # the gather is that of the bucket before
    assert names == [scatter, *between, *following, "last gradient", *following, gather]
    assert all(each.part * each.tensor.itemsize % 16 == 0 for each in requests if not isinstance(each, str))

    with use_kernels(fused=not ON_STANDINS), mock.patch.object(pieces, "STREAM_PIECE", 1 << 15):
        requests = train(rank, n, [110_001, 5], pc.chain(pc.error_feedback(), pc.compress("int4"), pc.average()))
    sizes = [each.tensor.numel() for each in requests if getattr(each, "kind", "") == "reduce_scatter"]
    assert sorted(sizes)[1:] == [1 << 15, 1 << 15, 45_056]


@pytest.mark.emulation
def test_multi_node_average_overlaps_buckets_aligns_chunks_and_splits_large_buckets():
    run_on_device(4, check_two_levels)


def check_one_node(rank, n):
    pipeline = pc.chain(pc.error_feedback(), pc.bucketize("1MiB"), pc.compress("int8"), pc.average())
    with use_kernels(fused=True):
        train(rank, n, [50_001, 40, 300], pipeline)


def check_topk(rank, n):
    pipeline = pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress(pc.codecs.topk(0.25)), pc.average())
    sizes = [5001, 40, 300]
    net = Net(sizes).to(DEVICE)
    model = nn.parallel.DistributedDataParallel(net)
    model.register_comm_hook(None, hook := pc.as_ddp_hook(pipeline, model))
    state = pipeline.init(net)
    for step in range(5):
        grads = draw(sizes, rank, step)
        if step == 2 and rank == 1:
            grads[0][17] = torch.inf
        model.zero_grad()
        model(grads).backward()
        tree = {f"weights.{index}": grad.to(DEVICE) for index, grad in enumerate(grads)}
        expected, state = pipeline.update(tree, state)
        for name, param in net.named_parameters():
            torch.testing.assert_close(param.grad.cpu(), expected[name].cpu(), rtol=0, atol=0, equal_nan=True)
    for name, residual in hook.state["error_feedback"]["residual"].items():
        assert torch.equal(residual.cpu(), state["error_feedback"]["residual"][name].cpu())


@pytest.mark.parametrize("n", [2, 3])
def test_the_in_place_topk_hook_matches_functional_update_even_after_an_overflow(n):
    run_on_device(n, check_topk)


def test_in_place_residual_updates_on_one_node_conserve_the_gradient_sum():
    run_on_device(3, check_one_node)
