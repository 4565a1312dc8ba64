"""Tests the NCCL transport: the same launch order on all ranks, no host syncs, abort on failure and a flush at exit."""

import threading
import types
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc
from ptcollect.engine.distributed import engine
from ptcollect.stages.comm import chunk as pieces
from tests.gpu.devices import (
    COUNTS_WAITS,
    DEVICE,
    EMULATED,
    allow_aborts,
    emulated_only,
    needs_counters,
    needs_streams,
    record_host_waits,
    run_on_device,
)
from tests.support import emulated_nccl
from tests.support.custom_stages import HIDING

RING = pc.ring_reduce()


def build_ddp(pipeline, before_gradient=lambda layer: None, **options):
    """Return a hooked DDP model of four layers with one bucket each; `before_gradient` runs inside backward."""
    torch.manual_seed(0)
    model = nn.Sequential(*[nn.Linear(64, 64, bias=False) for _ in range(4)]).to(DEVICE)
    for i, layer in enumerate(model):
        layer.register_forward_hook(lambda _, x, y, i=i: y.register_hook(lambda _: before_gradient(i)) and None)
    ddp = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.01)
    ddp.register_comm_hook(None, pc.as_ddp_hook(pipeline, ddp, **options))
    take_step(ddp)  # DDP rebuilds its buckets after it
    return ddp


def take_step(ddp):
    """Run forward and backward, and return the host-device synchronizations during backward."""
    loss = ddp(torch.full((1, 64), dist.get_rank() + 1.0, device=DEVICE)).sum()
    emulated_nccl.launches.clear()
    with record_host_waits() as waits:
        loss.backward()
    return waits


def assert_launch_order(expected):
    """Check that the emulated NCCL backend launched the collectives in the `expected` order.

    With GPU_TESTS_ON=cuda, no order is recorded and this checks nothing. Ranks whose orders differ deadlock instead.
    """
    assert not EMULATED or [owner for owner, _ in emulated_nccl.launches] == expected


def assert_mean_works(rank, n, pipeline=RING):
    assert pipeline(torch.full((4,), float(rank), device=DEVICE)).cpu().tolist() == [(n - 1) / 2] * 4


def check_launch_order(rank, n):
    take_step(build_ddp(RING, lambda _: dist.all_reduce(torch.ones(1, device=DEVICE))))
    assert_launch_order(["user's", *["private"] * 2 * (n - 1)] * 4)


@pytest.mark.emulation
@needs_streams
def test_a_buckets_nccl_launches_are_not_interleaved_with_user_collectives_in_backward():
    run_on_device(3, check_launch_order)


def check_skipped_layer(rank, n):
    model = nn.ModuleList(nn.Linear(64, 64, bias=False) for _ in range(3)).to(DEVICE)
    pc.attach(pc.chain(pc.bucketize("16KiB"), pc.all_reduce()), model)
    for _ in range(3):
        emulated_nccl.launches.clear()
        model.zero_grad()
        hidden = model[0](torch.ones(2, 64).to(DEVICE))
        hidden.register_hook(lambda _: emulated_nccl.launches.append(("user's", 0)))
        model[2](hidden if rank else model[1](hidden)).sum().backward()
    assert_launch_order(["private", "user's", "private", "private"])


@pytest.mark.emulation
@needs_streams
def test_the_bucket_of_a_layer_that_one_rank_always_skips_is_launched_last_on_all_ranks():
    run_on_device(2, check_skipped_layer)


def check_host_waits(rank, n):
    codecs = "int8", "sign", "topk", "rotated", pc.codecs.topk(1 / 64, chunk=256), pc.codecs.int8(stochastic=True)
    lossy = [*map(pc.compress, codecs), pc.low_rank(4)]
    stateless = [RING, pc.all_reduce(), pc.chain(pc.compress("bf16"), RING)]
    for pipeline in (*stateless, *(pc.chain(pc.error_feedback(), each, pc.bucketize(), RING) for each in lossy)):
        waits = take_step(build_ddp(pipeline))
        assert len(waits) == pipeline.stateful, (pipeline, waits)
    assert len(take_step(build_ddp(pc.capped_avg()))) == 4  # one for each leaf


@needs_counters
def test_the_host_waits_only_for_the_finite_flag_of_a_stateful_pipeline():
    run_on_device(2, check_host_waits)


def check_custom_stages(rank, n, has_scaler):
    for name in ("sign before", "sign after", "lion", "lion after", "reducer", "codec"):
        ddp = build_ddp(HIDING[name], loss_scale=1.0 if has_scaler else None)
        waits = take_step(ddp)
        if COUNTS_WAITS:
            assert len(waits) == HIDING[name].stateful, (name, waits)
        ddp.zero_grad()
        ddp(torch.full((1, 64), torch.inf if rank else 1.0, device=DEVICE)).sum().backward()
        assert ddp.module[0].weight.grad.cpu().isfinite().all() != (has_scaler or HIDING[name].stateful), name


@needs_streams
@pytest.mark.parametrize("has_scaler", [False, True])
def test_an_overflow_propagates_through_a_custom_stage_without_an_extra_host_sync(has_scaler):
    run_on_device(2, check_custom_stages, has_scaler=has_scaler)


def check_background(rank, n):
    pipeline = pc.chain(pc.streaming_diloco(2, fragments=1, delay=1), RING)
    results = []
    for device in ("cpu", DEVICE):
        params = {"w": torch.zeros(4, device=device)}
        state = pipeline.init(params)
        for _ in range(6):  # the first run leaves a round in flight
            params, state = pipeline.update({"w": params["w"] + rank}, state)
        results.append(params["w"].cpu())
    torch.testing.assert_close(*results)
    assert not emulated_nccl.launches


@pytest.mark.emulation
def test_delayed_outer_steps_communicate_over_gloo():
    run_on_device(2, check_background)


def check_long_leaf(rank, n):
    pieces.PIECE, counts = 8, []
    for device in (DEVICE, "cpu"):
        with pc.traffic() as sent:
            assert RING(torch.full((64,), float(rank), device=device)).cpu().eq(0.5).all()
        counts.append(sent.messages)
    assert counts == [2, 4]  # two rounds, for each of two double pieces


@needs_streams
def test_a_long_tensor_is_split_into_messages_on_cpu_but_not_on_gpu():
    run_on_device(2, check_long_leaf)


def fail_on_rank_1(tree):
    if dist.get_rank() == 1:
        raise MemoryError("out of memory")
    return tree


def check_failed_peer(rank, n, host):
    aborted = threading.Event()

    class Deaf(emulated_nccl.Nccl):
        """An emulated backend that, like real NCCL, does not detect that a peer has aborted."""

        def _end_coalescing(self):
            try:
                return super()._end_coalescing()
            except RuntimeError:
                if host == "blocked":
                    aborted.wait()
                return emulated_nccl.Work()

        def abort(self):
            aborted.set()
            self.gloo = None

    if EMULATED:
        dist.ProcessGroupNCCL = Deaf
    allow_aborts()
    with pytest.raises(MemoryError if rank else pc.PeerLostError, match="out of memory"):
        pc.chain(RING, pc.stateless(fail_on_rank_1), pc.all_gather_avg())(torch.ones(4, device=DEVICE))
    assert aborted.is_set() == EMULATED


@pytest.mark.emulation
@pytest.mark.parametrize("host", ["blocked", "runs ahead"])
def test_ranks_abort_and_raise_in_the_call_in_which_a_peer_fails(host):
    run_on_device(2, check_failed_peer, may_abort=[0], host=host)


def check_broken_backward(rank, n):
    def break_backward(layer, x, y):
        on_cpu = y.cpu()  # an exception in a node of the emulated device ends the process
        on_cpu.register_hook(fail_on_rank_1)
        return on_cpu.to(DEVICE)

    ddp = build_ddp(RING)
    ddp.module[1].register_forward_hook(break_backward)
    allow_aborts()
    with pytest.raises(MemoryError if rank else pc.PeerLostError, match=r"out of memory|was interrupted"):
        take_step(ddp)


def test_a_backward_pass_that_raises_on_one_rank_unblocks_its_peers():
    run_on_device(2, check_broken_backward, may_abort=[0])


def check_exit(rank, n):
    assert_mean_works(rank, n)
    if rank:
        engine._end_all()  # as when an exception ends this process
    else:
        with pytest.raises(pc.PeerLostError, match="may have exited"):
            assert_mean_works(rank, n)


@pytest.mark.emulation
@needs_streams
def test_a_rank_that_exits_between_calls_waits_for_its_transfers_and_not_for_its_peers():
    run_on_device(2, check_exit, may_abort=[0])


def check_backend_classes(rank, n):
    names = {"nccl-legacy": "ProcessGroupNCCL", "nccl2": "ProcessGroupNCCL2", "nccl-lazy": "ProcessGroupNCCLLazy"}
    kinds = {name: type(kind, (emulated_nccl.Nccl,), {}) for name, kind in names.items()}
    vars(dist).update({kind.__name__: kind for kind in kinds.values()})
    kinds["nccl-lazy"].Options = None  # torch's has only those of its base class
    inherited = types.SimpleNamespace(
        is_high_priority_stream=True, config="theirs", split_from="parent", _timeout=dist.default_pg_timeout
    )
    for name, kind in [*kinds.items(), *(("nccl", kind) for kind in kinds.values())]:
        group, theirs = dist.new_group(), kind(None, rank, n, inherited)
        if name != "nccl":  # a wrapper hides its class
            theirs = types.SimpleNamespace(options=inherited)
        dist.get_backend_config = lambda _, name=name: f"cpu:gloo,{DEVICE}:{name}"
        with mock.patch.object(dist.ProcessGroup, "_get_backend", return_value=theirs):
            assert RING(torch.full((4,), float(rank), device=DEVICE), group=group).cpu().eq(0.5).all()
        (transport,) = engine._communicator_of(group).groups.private[None]._devices.values()
        own = transport._backend.options
        assert type(transport._backend) is kind
        assert (own.is_high_priority_stream, own.config, hasattr(own, "split_from")) == (True, "theirs", False)


@emulated_only
def test_the_private_communicator_inherits_the_backend_class_and_options_of_the_user_group():
    run_on_device(2, check_backend_classes)


def check_fallback(rank, n):
    dist.get_backend_config = lambda group=None: f"cpu:gloo,{DEVICE}:ucc"
    with pytest.warns(RuntimeWarning, match="'ucc' backend.* through host memory"):
        assert_mean_works(rank, n)
    assert_mean_works(rank, n, pc.all_reduce())  # a second warning would be an error
    take_step(build_ddp(RING))


@needs_streams
def test_an_unknown_backend_falls_back_to_gloo_and_warns_once():
    run_on_device(2, check_fallback)
