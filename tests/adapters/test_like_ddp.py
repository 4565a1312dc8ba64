"""Tests of edge cases that DDP handles and the randomized tests do not cover, with directly computed expectations."""

import copy
import io
import time

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms import Join
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.support.platforms import needs_torch
from tests.support.ranks import on_ranks

MEAN = pc.chain(pc.bucketize(), pc.ring_reduce())
FEEDBACK = pc.chain(pc.error_feedback(), pc.compress("bf16"), pc.ring_reduce())


class Sum(nn.Module):
    """A model in which the gradient of every used parameter equals the input."""

    def __init__(self, size=3):
        super().__init__()
        self.terms = nn.ParameterList(torch.zeros(2) for _ in range(size))

    def forward(self, x, used=None):
        return sum(x * term.sum() for i, term in enumerate(self.terms) if used is None or i in used)


def gradients(model):
    return [None if p.grad is None else p.grad.flatten()[0].item() for p in model.parameters()]


@on_ranks(2)
def test_unused_parameter_contributes_its_accumulated_gradient(rank, n):
    ddp = DistributedDataParallel(Sum(), find_unused_parameters=True)
    ddp.register_comm_hook(None, pc.as_ddp_hook(MEAN, ddp))
    ddp(100.0, [0, 1]).backward()
    ddp(2.0, [0] if rank else [0, 1]).backward()
    assert gradients(ddp) == [102, 101, None]


@on_ranks(2, inner=(False, True))
def test_hook_syncs_the_parameters_that_were_trainable_when_ddp_was_built(rank, n, inner):
    model = Sum(4)
    model.terms[2].requires_grad_(False)
    ddp = DistributedDataParallel(model, find_unused_parameters=True)
    model.terms[0].requires_grad_(False)
    model.terms[2].requires_grad_(True)  # DDP does not manage it
    ddp.register_comm_hook(None, pc.as_ddp_hook(MEAN, model if inner else ddp))
    model.requires_grad_(True)
    ddp(1.0 + rank, [0, 1, 2]).backward()
    assert gradients(model) == [1.5, 1.5, 1 + rank, None]
    with pytest.raises(pc.TreeMismatchError, match=r"'terms\.2'.*unfrozen"):
        torch.optim.SGD(model.parameters(), lr=0.1).step()


@on_ranks(2)
def test_copied_hook_raises_if_its_loss_scale_could_not_be_copied(rank, n):
    ddp = DistributedDataParallel(Sum())
    hook = pc.as_ddp_hook(MEAN, ddp, loss_scale=lambda: 2.0)
    ddp.register_comm_hook(None, hook)
    torch.save(ddp, io.BytesIO())
    twin, twin_hook = copy.deepcopy((ddp, hook))
    twin.register_comm_hook(None, twin_hook)
    with pytest.raises(pc.PipelineError, match="loss_scale argument could not be copied"):
        twin(1.0).backward()


@on_ranks(3, adapter=("ddp", "overlap", "attach"), initial=(True, False))
def test_join_averages_gradients_with_uneven_inputs(rank, n, adapter, initial):
    model = DistributedDataParallel(Sum()) if adapter == "ddp" else Sum()
    handle = (pc.overlap if adapter == "overlap" else pc.attach)(FEEDBACK, model)
    optimizer, expected = torch.optim.SGD(model.parameters(), 1.0), [6, 4, 2] if initial else [6, 6, 6]
    with Join([handle], divide_by_initial_world_size=initial):
        for step in range(1 + rank):
            optimizer.zero_grad()
            model(6.0).backward()
            if adapter == "overlap":
                handle.wait()
            assert gradients(model) == [expected[step]] * 3
            optimizer.step()
    assert {p[0].item() for p in model.parameters()} == {-sum(expected)}
    assert handle.state["step"] == 3


@on_ranks(2)
def test_overlap_writes_into_a_flat_buffer_and_sends_once(rank, n):
    model, flat = Sum(), torch.zeros(6)
    for param, view in zip(model.parameters(), flat.split(2), strict=True):
        param.grad = view
    handle = pc.overlap(pc.ring_reduce(), model)
    for _ in range(3):
        flat.zero_()
        with handle:
            model(4.0 * rank).backward()
    assert flat.tolist() == [2] * 6
    assert handle.metrics()["bytes"] == 3 * 24


EDITS = {
    "in place": lambda p: p.grad.clamp_(max=0),
    "through data": lambda p: p.grad.data.clamp_(max=0),
    "cleared": lambda p: setattr(p, "grad", None),
}


@on_ranks(2, edit=EDITS)
def test_editing_a_gradient_before_wait_takes_effect_and_costs_a_resend_only_in_the_first_step(rank, n, edit):
    model = Sum()
    handle = pc.overlap(FEEDBACK, model)
    for _ in range(3):
        model.zero_grad()
        with handle:
            model(8.0).backward()
            time.sleep(0.05)
            if rank:
                EDITS[edit](model.terms[1])
        assert gradients(model) == [8, 4, 8]
    assert (handle.state["step"], handle.metrics()["bytes"]) == (3, 4 * 12)


@on_ranks(2, 3, size=(3, 2))
def test_two_handles_average_correctly_when_backward_order_differs_across_ranks(rank, n, size):
    models = Sum(), Sum(size)
    handles = [pc.overlap(MEAN, model) for model in models]
    for odd_order in ([0, 1], [1, 0], [0], [1], [], [0, 1]):
        for index in odd_order if rank == 0 else [0, 1]:
            models[index](6 * 10.0**index, [0]).backward()
        for index, (model, handle) in enumerate(zip(models, handles, strict=True)):
            handle.wait()
            assert gradients(model)[:2] == [6 * 10**index * (n - (index not in odd_order)) / n, None], odd_order
            model.zero_grad()


@on_ranks(2)
def test_overlap_reports_different_shapes(rank, n):
    model = nn.Linear(1, 1 + rank)
    handle = pc.overlap(MEAN, model, replicas="trust")
    with pytest.raises(pc.TreeMismatchError, match="same shapes"), handle:
        model(torch.ones(1)).sum().backward()


@on_ranks(2, used=([0], [0, 1, 2]))
def test_wait_raises_after_a_failed_backward_and_the_next_step_works(rank, n, used):
    model, x = Sum(), torch.ones((), requires_grad=True) * 1
    handle = pc.overlap(MEAN, model)
    if rank:
        x.register_hook(lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError, match="zero"):
            model(x, used).backward()
    else:
        model(x).backward()
    with pytest.raises(pc.PtcollectError, match="was interrupted"):
        handle.wait()
    dist.barrier()
    model.zero_grad()
    with handle:
        model(2.0 * rank).backward()
    assert gradients(model) == [1, 1, 1]


@needs_torch("2.10", "grad_dtype")
@on_ranks(2, adapter=("overlap", "sync_grads"))
def test_grad_dtype_is_preserved_with_unused_parameters(rank, n, adapter):
    model = Sum().bfloat16()
    for param in model.parameters():
        param.grad_dtype = torch.float32
    handle = pc.overlap(MEAN, model) if adapter == "overlap" else None
    for _ in range(2):
        model.zero_grad()
        model(1.0, [rank]).backward()
        handle.wait() if handle else pc.sync_grads(MEAN, model, check="first")
        assert gradients(model) == [0.5, 0.5, None]
        assert model.terms[0].grad.dtype == torch.float32


@on_ranks(2, 3, adapter=("ddp", "module", "sync_grads"))
def test_sparse_gradients_stay_sparse_on_the_wire(rank, n, adapter):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Embedding(10_000, 1, sparse=True), Sum())
    nn.init.constant_(net[0].weight, 0.0)
    nn.init.constant_(net[1].terms[0], 3.0)
    model = DistributedDataParallel(net) if adapter == "ddp" else net
    pipeline, state = pc.chain(FEEDBACK, pc.clip_by_global_norm(1.0)), None
    if adapter != "sync_grads":
        pc.attach(pipeline, model, loss_scale=4.0)
    expected = torch.zeros(10_000, 1)
    expected[1:n], expected[99] = 1, 2 * (n - 1)
    for factor in (4.0, torch.inf, 4.0):
        model.zero_grad()
        with pc.traffic() as traffic:
            if rank or adapter != "sync_grads":
                (factor * model(torch.tensor([99, rank, 99] if rank else [], dtype=torch.long)).sum()).backward()
            if adapter == "sync_grads":
                state = pc.sync_grads(pipeline, model.parameters(), state, loss_scale=4.0)
        assert net[0].weight.grad.is_sparse
        assert traffic.bytes < 200
        if factor == 4:
            torch.testing.assert_close(net[0].weight.grad.to_dense(), 4 * expected / expected.norm())
        else:
            assert net[0].weight.grad.to_dense()[99].isnan()


@on_ranks(2, adapter=("attach", "sync_grads"))
def test_replicas_that_drift_get_a_warning(rank, n, adapter):
    torch.manual_seed(0)
    table = nn.Embedding(4, 8, max_norm=1.0)  # the forward pass rescales the row that it reads
    handle = pc.attach(MEAN, table) if adapter == "attach" else None

    def train():
        for _ in range(9):
            table(torch.tensor([rank])).sum().backward()
            handle or pc.sync_grads(MEAN, table)

    with pytest.warns(RuntimeWarning, match="replicas differ: 'weight'"):
        train()


@on_ranks(2)
def test_frozen_parameters_get_no_gradient_under_ddp_with_a_sparse_embedding(rank, n):
    net = nn.Sequential(nn.Embedding.from_pretrained(torch.tensor([[2.0], [4.0]]), freeze=False, sparse=True), Sum())
    net[1].terms[0].requires_grad_(False)
    ddp = DistributedDataParallel(net, find_unused_parameters=True)
    net[1].terms[1].requires_grad_(False)
    pc.attach(MEAN, ddp)
    ddp(torch.tensor([rank])).sum().backward()
    assert gradients(net[1]) == [None, None, 3]
