"""Tests of `overlap` on real ranks: after every step, gradients and state bitwise equal those of `sync_grads`."""

from __future__ import annotations

import copy
import gc
import random
import time
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import ptcollect as pc
from tests.support import oracle
from tests.support.ranks import in_turn, on_ranks

PIPELINES = {
    "ring": pc.chain(pc.bucketize(256), pc.ring_reduce()),
    "without buckets": pc.ring_reduce(),
    "native": pc.chain(pc.bucketize(128), pc.all_reduce()),
    "scaled": pc.chain(pc.scale(0.5), pc.clip_by_value(0.1), pc.bucketize(200), pc.all_to_all_avg(), pc.scale(2.0)),
    "clipped after": pc.chain(pc.bucketize(256), pc.ring_reduce(), pc.clip_by_global_norm(0.1)),
    "clipped before": pc.chain(pc.clip_by_global_norm(0.1), pc.bucketize(256), pc.ring_reduce()),
    "residuals": pc.chain(pc.error_feedback(), pc.bucketize(256), pc.compress("int8"), pc.ring_reduce()),
    "random": pc.chain(pc.error_feedback(), pc.compress(pc.codecs.randk(0.3)), pc.all_to_all_avg()),
    "low rank": pc.chain(pc.error_feedback(), pc.low_rank(1), pc.ring_reduce()),
    "finite": pc.chain(pc.skip_nonfinite(), pc.error_feedback(), pc.compress("bf16"), pc.all_gather_avg()),
    "partition": pc.partition(
        {
            "*.bias": pc.all_to_all_avg(),
            "*": pc.chain(pc.error_feedback(), pc.bucketize(128), pc.compress("sign"), pc.all_to_all_avg()),
        }
    ),
    "pieces": pc.piecewise(
        {
            0: pc.chain(pc.bucketize(), pc.ring_reduce()),
            2: pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress("int4"), pc.ring_reduce()),
        }
    ),
    "pieces that owe": pc.piecewise(
        {
            0: pc.chain(pc.error_feedback(), pc.compress("int4"), pc.ring_reduce()),
            2: pc.chain(pc.error_feedback(), pc.compress("sign"), pc.all_to_all_avg()),
        }
    ),
}


class Net(nn.Module):
    """Layers whose forward order is not that of registration, a tied weight, a frozen one, and optional branches."""

    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Linear(6, 2)
        self.first = nn.Linear(4, 6)
        self.branches = nn.ModuleList(nn.Linear(6, 6, bias=i % 2 == 0) for i in range(4))
        self.branches[2].weight = self.branches[0].weight
        self.frozen = nn.Parameter(torch.ones(6), requires_grad=False)
        self.register_buffer("shift", torch.zeros(6))

    def forward(self, x: Tensor, used: Sequence[int] = range(4)) -> Tensor:
        x = self.first(x) * self.frozen + self.shift
        for i in used:
            layer = self.branches[i]
            x = torch.tanh(layer(x))
        return self.last(x)


def build_overlap_net() -> Net:
    torch.manual_seed(5)
    return Net()


def batch(step: int, rank: int) -> Tensor:
    return torch.randn(3, 4, generator=torch.Generator().manual_seed(10 * step + rank + 1))


class Pair:
    """Two copies of a model: one under `overlap`, one under `sync_grads`."""

    def __init__(self, pipeline: pc.Pipeline, **options: Any) -> None:
        self.pipeline = pipeline
        self.model, self.loop = build_overlap_net(), build_overlap_net()
        self.handle = pc.overlap(pipeline, self.model, **options)
        self.group = options.get("group")
        self.state: Any = None

    def backward(self, run: Callable[[Net], Tensor]) -> None:
        for model in (self.model, self.loop):
            run(model).square().sum().backward()

    def compare(self) -> None:
        self.handle.wait()
        self.state = pc.sync_grads(self.pipeline, self.loop, self.state, group=self.group)
        assert_bitwise_equal(
            {n: p.grad for n, p in self.model.named_parameters()}, {n: p.grad for n, p in self.loop.named_parameters()}
        )
        assert_bitwise_equal(self.handle.state, self.state)
        with torch.no_grad():
            for model in (self.model, self.loop):
                for p in model.parameters():
                    if p.grad is not None:
                        p -= 0.05 * p.grad
        for model in (self.model, self.loop):
            model.zero_grad()


def assert_bitwise_equal(got: Any, wanted: Any) -> None:
    if isinstance(wanted, dict):
        assert got.keys() == wanted.keys()
        for key, value in wanted.items():
            assert_bitwise_equal(got[key], value)
    elif isinstance(wanted, Tensor):
        assert oracle.same_bits(got, wanted), f"got {got}, expected {wanted}"
    else:
        assert got == wanted


@on_ranks(2, 2, 2, 3, name=PIPELINES)
def test_overlap_matches_sync_grads_for_every_pipeline(rank: int, n: int, name: str):
    pair = Pair(PIPELINES[name])
    for step in range(3):
        pair.backward(lambda net, step=step: net(batch(step, rank)))
        pair.compare()


@on_ranks(2)
def test_replaced_layer_raises_until_the_handle_is_recreated(rank: int, n: int):
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    sync = pc.chain(pc.error_feedback(), pc.compress("int8"), pc.ring_reduce())
    handle = pc.overlap(sync, model, replicas="broadcast")
    for replaced in (False, True):
        if replaced:
            torch.manual_seed(0)
            model[0] = nn.Linear(4, 4)
            with pytest.raises(pc.PipelineError, match=r"new parameter '0.weight'.*\n.*remove.*\n.*handle.state"):
                model(batch(0, rank)).sum().backward()
            handle.remove()
            handle = pc.overlap(sync, model, handle.state)
        model.zero_grad()
        model(batch(1, rank)).sum().backward()
        handle.wait()
        grads = [torch.zeros(4, 4) for _ in range(n)]
        dist.all_gather(grads, model[0].weight.grad)
        assert torch.equal(*grads)


@on_ranks(2)
def test_freezing_and_unfreezing_layers_keeps_replicas_equal(rank: int, n: int):
    # A layer that is unfrozen later was never synchronised, and replicas drifted apart: Lightning#20340.
    pair = Pair(PIPELINES["residuals"])
    pair.state = pair.handle.state
    for step in range(8):
        for model in (pair.model, pair.loop):
            model.first.requires_grad_(step >= 3)
            model.branches[3].requires_grad_(step < 5)
        pair.backward(lambda net, step=step: net(batch(step, rank)))
        assert (pair.model.first.weight.grad is None) == (step < 3)
        pair.compare()
    replicas: list[Any] = [None] * n
    dist.all_gather_object(replicas, dict(pair.model.state_dict()))
    assert_bitwise_equal(replicas[0], replicas[1])


@on_ranks(2)
def test_checkpoint_restores_each_ranks_residuals(rank: int, n: int, tmp_path: Path):
    pair = Pair(PIPELINES["residuals"])
    for step in range(3):
        pair.backward(lambda net, step=step: net(batch(step, rank)))
        pair.compare()
    handle, hook = pair.handle, pc.as_ddp_hook(PIPELINES["residuals"], build_overlap_net())
    dcp.save({"model": pair.model, "sync": handle}, checkpoint_id=tmp_path)
    dcp.load({"model": build_overlap_net(), "sync": hook}, checkpoint_id=tmp_path)
    assert_bitwise_equal(hook.state, handle.state)
    checkpoint: list[Any] = [handle.state_dict() if rank == 0 else handle.state_dict()["step"]]
    dist.broadcast_object_list(checkpoint)  # as a file that the first rank wrote
    resumed = pc.overlap(PIPELINES["residuals"], build_overlap_net(), checkpoint[0])
    assert_bitwise_equal(resumed.state, handle.state)


@on_ranks(2, 4)
def test_overlap_produces_the_mean_gradient(rank: int, n: int):
    model = build_overlap_net()
    handle = pc.overlap(PIPELINES["ring"], model)
    model(batch(0, rank)).sum().backward()
    handle.wait()
    wanted = []
    for other in range(n):
        reference = build_overlap_net()
        reference(batch(0, other)).sum().backward()
        wanted.append([p.grad for p in reference.parameters() if p.grad is not None])
    for param, *rank_grads in zip([p for p in model.parameters() if p.requires_grad], *wanted, strict=True):
        mean = torch.stack([t.double() for t in rank_grads]).mean(0)
        assert torch.allclose(param.grad.double(), mean, rtol=1e-6, atol=1e-7)


USES: dict[str, Callable[[int, int], Sequence[int]]] = {
    "the same on all ranks": lambda step, rank: (0, 3),
    "others at every step": lambda step, rank: (step % 4,),
    "others on every rank": lambda step, rank: (rank % 4, (rank + step) % 4),
    "first few, then all": lambda step, rank: range(4) if step > 1 else (1,),
    "none on rank 1": lambda step, rank: () if rank == 1 else (1, 2),
}


@on_ranks(2, 2, 2, 3, use=USES, name=in_turn(["ring", "residuals", "clipped before", "low rank", "native"]))
def test_overlap_matches_sync_grads_with_unused_parameters(rank: int, n: int, use: str, name: str):
    pair = Pair(PIPELINES[name])
    for step in range(5):
        pair.backward(lambda net, step=step: net(batch(step, rank), USES[use](step, rank)))
        pair.compare()


@on_ranks(2, name=("ring", "residuals"))
def test_overlap_matches_sync_grads_when_a_rank_skips_backward(rank: int, n: int, name: str):
    pair = Pair(PIPELINES[name])
    for step in range(3):
        if rank == 0 or step == 1:
            pair.backward(lambda net, step=step: net(batch(step, rank)))
        pair.compare()


@on_ranks(2, 4, name=("ring", "residuals"))
def test_accumulation_is_synchronised_once(rank: int, n: int, name: str):
    pair = Pair(PIPELINES[name])
    for step in range(3):
        with pc.traffic() as traffic, pair.handle.no_sync():
            # A branch that only the first micro-batch uses counts too.
            pair.backward(lambda net, step=step: net(batch(step, rank), (0, 1)))
            pair.backward(lambda net, step=step: net(batch(step + 50, rank), (0,)))
        assert traffic.bytes == 0
        pair.backward(lambda net, step=step: net(batch(step + 99, rank), (0, 3)))
        pair.compare()


@on_ranks(2, name=("ring", "residuals"))
def test_several_backward_passes_before_wait_match_sync_grads(rank: int, n: int, name: str):
    pair = Pair(PIPELINES[name])
    for step, passes in enumerate((2, 2, 1, 1 + rank, 3, 3)):
        for i in range(passes):
            pair.backward(lambda net, x=batch(step + 10 * i, rank): net(x))  # noqa: B008
        pair.compare()


@on_ranks(2)
def test_another_reduction_can_run_between_backward_and_wait(rank: int, n: int):
    pair = Pair(PIPELINES["ring"])
    pair.backward(lambda net: net(batch(0, rank), (0,)))  # leaves parameters unused
    assert pc.ring_reduce(op="sum")(torch.ones(1)).item() == n
    pair.compare()


class Boom(Exception):  # noqa: N818
    pass


def explode(*_: Any) -> None:
    raise Boom("no gradient")


@on_ranks(2, 3, name=("ring", "residuals", "native"))
def test_training_continues_after_a_failed_backward(rank: int, n: int, name: str):
    pair = Pair(PIPELINES[name])
    for step in range(4):
        if step in (1, 2):
            hook = pair.model.branches[1].register_full_backward_hook(explode)
            with pytest.raises(Boom, match="no gradient"):
                pair.model(batch(9, rank).requires_grad_()).sum().backward()
            hook.remove()
            pair.model.zero_grad()
        pair.backward(lambda net, step=step: net(batch(step, rank)))
        pair.compare()


@on_ranks(2, 4)
def test_backward_failure_on_one_rank_raises_on_all_and_keeps_the_state(rank: int, n: int):
    model = build_overlap_net()
    handle = pc.overlap(PIPELINES["residuals"], model)
    culprit = n - 1
    before = copy.deepcopy(handle.state)
    if rank == culprit:
        model.branches[1].register_full_backward_hook(explode)
    with pytest.raises(Boom if rank == culprit else pc.PeerLostError) as caught, handle:
        model(batch(0, rank).requires_grad_()).sum().backward()
    assert rank == culprit or f"rank {culprit} failed" in str(caught.value), str(caught.value)
    assert_bitwise_equal(handle.state, before)


@on_ranks(2)
def test_stage_error_leaves_gradients_unchanged(rank: int, n: int):
    def raising(tree: Any) -> Any:
        if rank == 0:
            raise Boom("stage")
        return tree

    model = build_overlap_net()
    handle = pc.overlap(pc.chain(pc.ring_reduce(), pc.stateless(raising)), model)
    model(batch(0, rank)).sum().backward()
    raw = [p.grad.clone() for p in model.parameters() if p.grad is not None]
    with pytest.raises(Boom if rank == 0 else pc.PeerLostError, match="stage"):
        handle.wait()
    assert_bitwise_equal(
        dict(enumerate(p.grad for p in model.parameters() if p.grad is not None)), dict(enumerate(raw))
    )


@on_ranks(2, 4)
def test_unequal_initial_replicas_raise_with_the_tensor_name(rank: int, n: int):
    model = build_overlap_net()
    if rank == n - 1:
        with torch.no_grad():
            model.branches[1].weight[2, 3] += 1e-6
            model.last.weight[0, 0] += 1
    with pytest.raises(
        pc.TreeMismatchError, match=rf"'branches.1.weight' has different values on rank {n - 1} than on rank 0"
    ):
        pc.overlap(PIPELINES["ring"], model)
    pc.overlap(PIPELINES["ring"], model, replicas="trust").remove()
    handle = pc.overlap(PIPELINES["ring"], model, replicas="broadcast")
    assert_bitwise_equal(dict(model.named_parameters()), dict(build_overlap_net().named_parameters()))
    handle.remove()
    other = build_overlap_net()
    other.shift += rank
    with pytest.raises(pc.TreeMismatchError, match="'shift' has different values on rank 1"):
        pc.overlap(PIPELINES["ring"], other)


def assert_matches_sync_grads(sync: pc.Pipeline, model: nn.ModuleDict, rank: int, **options: Any) -> None:
    """Assert that `overlap` matches `sync_grads` while the number of layers in use varies by step and rank."""
    handle, loop = pc.overlap(sync, model, **options), copy.deepcopy(model)
    for step, used in enumerate((3, 3, 2 + rank % 3, 1, 3)):
        for each in (model, loop):
            sum(layer(batch(step, rank)).square().sum() for layer in list(each.values())[:used]).backward()
        handle.wait()
        pc.sync_grads(sync, loop, group=options.get("group"))
        assert_bitwise_equal(
            dict(enumerate(p.grad for p in model.parameters())), dict(enumerate(p.grad for p in loop.parameters()))
        )
        model.zero_grad()
        loop.zero_grad()


@on_ranks(4, replicas=("check", "broadcast"))
def test_overlap_supports_replicas_of_pipeline_parallel_stages(rank: int, n: int, replicas: str):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("pipe", "data"))
    clip = pc.clip_by_global_norm(0.1, axis="pipe")
    torch.manual_seed(rank if replicas == "broadcast" else rank // 2)
    model = nn.ModuleDict({f"{rank // 2}{i}": nn.Linear(4, 2 + 40 * (rank // 2)) for i in range(3 + rank // 2)})
    first = copy.deepcopy(model)
    assert_matches_sync_grads(
        pc.chain(pc.bucketize(256), pc.ring_reduce(axis="data"), clip), model, rank, group=mesh, replicas=replicas
    )
    assert rank % 2 or all(map(torch.equal, first.parameters(), model.parameters())), "that of the first replica"


@on_ranks(4)
def test_overlap_supports_experts_replicated_along_one_mesh_dim(rank: int, n: int):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("copy", "expert"))
    torch.manual_seed(rank % 2)
    experts = {f"expert{i}": nn.Linear(4, 3 + i) for i in range(2)}
    torch.manual_seed(2)
    everywhere = pc.chain(pc.ring_reduce(axis="copy"), pc.ring_reduce(axis="expert"))
    sync = pc.partition({"expert*": pc.ring_reduce(axis="copy"), "*": everywhere})
    assert_matches_sync_grads(sync, nn.ModuleDict({"router": nn.Linear(4, 2), **experts}), rank, group=mesh)


@dataclass(frozen=True)
class OnlyNew(pc.Transform):
    """A momentum transform that returns state only for the current step's leaves, like the example in `Transform`."""

    stateful = True

    def init(self, inner: pc.Pipeline, params: Any) -> Any:
        return {"m": {path: torch.zeros_like(leaf) for path, leaf in params.items()}, "inner": inner.begin(params)}

    async def update(self, inner: pc.Pipeline, tree: Any, state: Any, comm: Any) -> Any:
        m = {path: 0.5 * state["m"][path] + leaf for path, leaf in tree.items()}
        out, after = await inner.apply(m, state["inner"], comm)
        return out, {"m": m, "inner": after}


@on_ranks(2)
def test_state_of_parameters_without_a_gradient_is_kept(rank: int, n: int):
    a, b = (nn.Parameter(torch.ones(3)) for _ in range(2))
    handle = pc.overlap(pc.chain(OnlyNew(), pc.ring_reduce()), {"a": a, "b": b})
    for used in (a, b, a):
        a.grad = b.grad = None
        (used * 10.0**rank).sum().backward()
        handle.wait()
    assert a.grad is not None
    assert torch.equal(a.grad, torch.full((3,), 5.5 * 1.5))  # half of the first step is left


@on_ranks(2)
def test_new_handle_resumes_from_the_previous_handles_state(rank: int, n: int):
    pair = Pair(PIPELINES["residuals"])
    for step in range(4):
        if step == 2:
            pair.handle.remove()
            pair.handle = pc.overlap(pair.pipeline, pair.model, pair.handle.state)
        pair.backward(lambda net, step=step: net(batch(step, rank)))
        pair.compare()


@on_ranks(4)
def test_overlap_on_a_subgroup_matches_sync_grads(rank: int, n: int):
    groups = [dist.new_group([0, 2]), dist.new_group([1, 3])]
    pair = Pair(PIPELINES["residuals"], group=groups[rank % 2])
    for step in range(3):
        pair.backward(lambda net, step=step: net(batch(step, rank)))
        pair.compare()


@on_ranks(2)
def test_buckets_are_sent_while_backward_is_running(rank: int, n: int):
    # The last layer's bucket has been sent before the first layer's gradient is made.
    model = nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(4)))
    for i, layer in enumerate(model):
        nn.init.constant_(layer.weight, 0.1 * (i + 1))
    handle = pc.overlap(pc.chain(pc.bucketize(8 * 8 * 4), pc.ring_reduce()), model)
    sent: list[int] = []

    def wait_for_messages(*_: Any) -> None:
        end = time.monotonic() + 60
        while t.messages < 2 * (n - 1) and time.monotonic() < end:
            time.sleep(0.01)
        sent.append(t.messages)

    model[0].register_full_backward_pre_hook(wait_for_messages)
    with pc.traffic() as t:
        model(batch(0, rank).repeat(1, 2).requires_grad_()).sum().backward()
        handle.wait()
    assert sent[0] >= 2 * (n - 1), f"{sent} messages had been sent"
    assert t.messages == 4 * 2 * (n - 1)


class Dawdle(torch.autograd.Function):
    """An identity function whose backward pass sleeps for `seconds`, to give the ranks different speeds."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, seconds: float) -> Tensor:
        ctx.seconds = seconds
        return x.clone()

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None]:
        time.sleep(ctx.seconds)
        return grad, None


@on_ranks(4, name=("ring", "without buckets", "residuals"))
def test_ranks_with_different_speeds_do_not_deadlock(rank: int, n: int, name: str):
    # A faulty schedule deadlocks here within a few steps.
    pipeline = PIPELINES[name]
    generator = random.Random(rank)
    torch.manual_seed(1)
    layers = nn.ModuleList(nn.Linear(60, 60) for _ in range(12))
    handle = pc.overlap(pipeline, layers)
    for step in range(7):
        order = random.Random(step).sample(range(12), 12)
        if step % 3 == 1:
            generator.shuffle(order)  # even in another order
        x = torch.full((2, 60), float(rank + 1))
        for i in order:
            x = Dawdle.apply(torch.tanh(layers[i](x)), generator.choice([0.0, 0.001, 0.01]) * generator.random())
        x.sum().backward()
        raw = {name: p.grad.clone() for name, p in layers.named_parameters()}
        handle.wait()
        if name == "ring":
            for path, p in layers.named_parameters():
                total = raw[path].double()
                dist.all_reduce(total)
                assert torch.allclose(p.grad.double(), total / n, rtol=1e-5, atol=1e-6), f"step {step}, {path}"
        layers.zero_grad()


@on_ranks(2)
def test_forward_failure_propagates_to_the_other_ranks(rank: int, n: int):
    pair, skipped = Pair(PIPELINES["ring"]), 0
    for step in range(4):
        try:
            with pair.handle:
                if rank == 1 and step == 2:
                    raise Boom("no memory")
                pair.model(batch(step, rank)).sum().backward()
        except (Boom, pc.PeerLostError) as error:
            skipped += "no memory" in str(error)
        pair.model.zero_grad()
    assert skipped == 1
    pair.backward(lambda net: net(batch(9, rank)))
    pair.compare()


@on_ranks(3)
def test_tensors_smaller_than_the_world_size_are_averaged_in_any_arrival_order(rank: int, n: int):
    model = nn.Module()
    model.a, model.b = nn.Parameter(torch.ones(1)), nn.Parameter(torch.ones(1))
    handle = pc.overlap(pc.ring_reduce(), model)
    (model.a + 2 * model.b, 3 * model.b, 4 * model.a)[rank].sum().backward()
    time.sleep(0.5)  # parameters without a gradient are sent only in wait()
    handle.wait()
    assert [model.a.grad.item(), model.b.grad.item()] == pytest.approx([5 / 3, 5 / 3])


@on_ranks(2)
def test_handle_is_freed_without_garbage_collection(rank: int, n: int):
    model = build_overlap_net()
    handle = pc.overlap(PIPELINES["ring"], model)
    model(batch(0, rank)).sum().backward()
    handle.wait()
    alive = weakref.ref(handle)
    gc.collect()
    gc.disable()
    try:
        del handle
        for _ in range(100):
            time.sleep(0.01 * (alive() is not None))
        assert alive() is None
    finally:
        gc.enable()
    model(batch(0, rank)).sum().backward()  # no handle receives these gradients


def test_overlap_rejects_invalid_pipelines_models_and_options():
    model = build_overlap_net()
    with pytest.raises(pc.PipelineError, match="ranks would end with gradients that are not bitwise identical"):
        pc.overlap(pc.gather_avg(), model)
    ddp = DistributedDataParallel.__new__(DistributedDataParallel)  # needs no group like this
    nn.Module.__init__(ddp)
    for wrapped in (ddp, nn.Sequential(ddp), nn.Sequential(nn.Linear(1, 1), ddp)):
        with pytest.raises(pc.PipelineError, match=r"DDP averages these gradients itself.*\n.*as_ddp_hook"):
            pc.overlap(pc.ring_reduce(), wrapped)
    with pytest.raises(pc.PipelineError, match="expected a pipeline, got Bucketize"):
        pc.overlap(pc.bucketize(), model)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match='replicas: expected "check"'):
        pc.overlap(pc.ring_reduce(), model, replicas="yes")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="check: expected"):
        pc.overlap(pc.ring_reduce(), model, check="yes")  # type: ignore[arg-type]
    handle = pc.overlap(pc.ring_reduce(), model, replicas="trust")
    handle.remove()
    with pytest.raises(pc.PipelineError, match="the handle was removed"):
        handle.wait()


@on_ranks(2)
def test_gradient_view_that_accumulates_twice_is_sent_again(rank, n):
    """A gradient that is a view of a flat buffer is sent again if backward accumulates into it a second time.

    All views of the buffer share one version counter, so `overlap` must detect the second accumulation itself.
    """
    torch.manual_seed(0)
    layer = nn.Linear(4, 4)
    twin, flat = copy.deepcopy(layer), torch.zeros(20)
    layer.weight.grad, layer.bias.grad = flat[:16].view(4, 4), flat[16:]
    handle = pc.overlap(pc.ring_reduce(), layer)
    inputs = [torch.full((2, 4), each + 1.0, requires_grad=True) for each in range(n)]

    hidden = checkpoint(layer, inputs[rank], use_reentrant=True)
    hidden.register_hook(lambda grad: time.sleep(0.3))  # the call reads the first accumulation meanwhile
    checkpoint(layer, hidden, use_reentrant=True).square().sum().backward()
    handle.wait()
    sum(twin(twin(x)).square().sum() / n for x in inputs).backward()
    for param, expected in zip(layer.parameters(), twin.parameters(), strict=True):
        torch.testing.assert_close(param.grad, expected.grad)
