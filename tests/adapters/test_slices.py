"""With ``group="nodes"``, each rank of a node keeps one slice of DiLoCo's state of a large model."""

import math
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

import ptcollect as pc
from ptcollect.adapters import rollback as step_state
from ptcollect.adapters.checks.comparison import Comparison
from ptcollect.adapters.parameters import slices
from ptcollect.transforms.parameters import diloco
from tests.adapters import replicas
from tests.adapters.replicas import assert_close, assert_equal_on_ranks, flatten
from tests.adapters.sliced import (
    FEEDBACK,
    NESTEROV,
    Reference,
    Run,
    build_model,
    build_zero,
    pretend_large,
    read_whole_state,
)
from tests.support.gathering import gather_objects
from tests.support.ranks import in_turn, on_ranks


def count_anchors(run):
    return sum(each.numel() for each in run.handle._handle.state["diloco"]["anchor"].values())


@on_ranks(4, 6, offload=in_turn((False, True)))
@pretend_large
def test_diloco_with_sliced_state_matches_the_float64_reference(rank, n, offload):
    size = n // 2
    with mock.patch.object(slices, "_BUCKET_BYTES", 6000 if offload else 1 << 20):
        run, reference = Run(size=size, offload=offload).train(range(6)), Reference(2, size).train(range(6))
        assert_close(run.module, reference.own)
        assert_equal_on_ranks(run.module)
        assert sum(gather_objects(count_anchors(run))[:size]) == len(flatten(run.module))
        anchor, momentum = read_whole_state(run)
    assert_close(anchor, reference.anchors)
    assert_close(momentum, reference.momentum)
    run.train([6])
    with run.handle.averaged():
        assert_close([flatten(run.module)], [sum(map(flatten, reference.train([6]).models)) / 2])
    assert_close([run.end()], reference.own)


class Odd(nn.Module):
    """A model with channels_last, scalar and empty parameters, and batch norm statistics."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.norm, self.last = nn.Linear(4, 72), nn.BatchNorm2d(9), nn.Linear(9, 4)
        self.conv = nn.Conv2d(8, 9, 3).to(memory_format=torch.channels_last)
        self.scale, self.nothing = nn.Parameter(torch.tensor(0.5)), nn.Parameter(torch.empty(0, 3))

    def forward(self, x):
        x = self.norm(self.conv(self.first(x).view(-1, 8, 3, 3)))
        return self.last(x.flatten(1)) * self.scale + self.nothing.sum()


def build_tiny():
    """Return a model so small that sharding its DiLoCo state within a node puts all of the state on the first rank."""
    return replicas.build_model()


SETTINGS = {
    "odd": (Odd, {}),
    "tiny": (build_tiny, {}),
    "bf16": (lambda: build_model().bfloat16(), {}),
    "weight": (build_model, {"weight": lambda: 1 + dist.get_rank()}),
    "optimizer_state": (build_model, {"optimizer_state": ["momentum_buffer"]}),
    "zero": (build_model, {"build_optimizer": build_zero}),
    "unchecked": (build_model, {"check": "off"}),
}


@on_ranks(4, setting=tuple(SETTINGS))
def test_sharded_and_unsharded_diloco_state_give_identical_weights_without_compression(rank, n, setting):
    build, options = SETTINGS[setting]
    results = []
    for threshold in (0, step_state.SMALL_MODEL):
        with mock.patch.object(step_state, "SMALL_MODEL", threshold):
            run = Run(model=build(), **options).train(range(5))
            assert run.is_sliced == (threshold == 0)
            if setting == "tiny":
                run.handle.finish()
                run.handle.reset()
            run.train(range(5, 9))
            results.append((flatten(run.module.state_dict().values()), run.end()))
    torch.testing.assert_close(*results, rtol=0, atol=0)


@on_ranks(4, text=("recipes.diloco(2)", "recipes.muloco(2)", FEEDBACK))
def test_compressed_diloco_sends_as_many_bytes_with_sharded_state_as_without_and_keeps_replicas_equal(rank, n, text):
    sent, updates = [], []
    for threshold in (0, step_state.SMALL_MODEL):
        with mock.patch.object(step_state, "SMALL_MODEL", threshold):
            run = Run(text, model=replicas.build_model(width=128))
            start = flatten(run.module)
            assert run.train(range(4)).is_sliced == (threshold == 0)
            assert_equal_on_ranks(run.module)
            sent.append(sum(gather_objects(run.handle.metrics()["bytes"])))
            updates.append(run.end() - start)
    assert sent[0] == pytest.approx(sent[1], rel=0.02)
    assert torch.cosine_similarity(*updates, dim=0) > 0.8


OTHERS = (
    "chain(diloco(2), error_feedback(), low_rank(1), average())",
    "chain(diloco(2), error_feedback(store='int8'), compress('int4'), average())",
    "chain(diloco(2), skip_nonfinite(zeros=True), average())",
    "chain(diloco(2), clip_by_global_norm(1.0), average())",
    "chain(diloco(2), capped_avg())",
    "recipes.streaming_diloco(4, fragments=2, delay=1)",
    "recipes.noloco(2)",
    "recipes.local_sgd(2)",
)


def test_state_of_non_elementwise_pipelines_is_not_sliced():
    outer = pc.sgd(0.5)
    custom = pc.chain(pc.diloco(2, outer=(outer.init, outer.update)), pc.average())
    assert not [each for each in (custom, *map(pc.parse, OTHERS)) if slices.can_slice(each)]
    assert slices.can_slice(pc.parse(NESTEROV))


@on_ranks(4)
@pretend_large
def test_overflow_in_one_shard_makes_all_weights_nan_but_leaves_the_diloco_state_unchanged(rank, n):
    run = Run(FEEDBACK).train(range(3))
    before = {key: value for key, value in run.handle.state.items() if key not in ("step", "shard")}

    def take_overflowing_step(model, optimizer, step, rank):
        model.zero_grad()
        replicas.compute_loss(model, step, rank).backward()
        if rank >= 2:
            run.module[2].weight.grad[-1, -1] = math.inf
        optimizer.step()

    run.train([3], take_overflowing_step)
    assert flatten(run.module).isnan().all()
    assert run.handle.metrics()["skipped"] == 1
    torch.testing.assert_close({key: run.handle.state[key] for key in before}, before, rtol=0, atol=0)
    run.handle.remove()


@on_ranks(4, where=("outer step", "write"), check=in_turn(("off", "every_step")))
@pretend_large
def test_an_error_on_one_rank_reaches_all(rank, n, where, check):
    run = Run(check=check).train(range(3))
    module, name = (diloco, "step_outer") if where == "outer step" else (slices, "write_tensors")
    function = mock.Mock(side_effect=MemoryError("no room")) if rank == 1 else getattr(module, name)
    with mock.patch.object(module, name, function), pytest.raises((MemoryError, pc.PeerLostError), match="no room"):
        run.train([3])
    dist.barrier()
    run.handle.remove()


@on_ranks(4)
@pretend_large
def test_ranks_of_a_node_that_train_different_parameters_raise(rank, n):
    run = Run().train(range(2))
    run.module[0].bias.requires_grad_(rank % 2 == 0)
    with pytest.raises(pc.PtcollectError, match=r"0\.bias"):
        run.train(range(4), lambda model, optimizer, *_: optimizer.step())
    dist.barrier()
    run.handle.remove()


@on_ranks(4)
@pretend_large
def test_registering_a_ddp_comm_hook_disables_state_slicing(rank, n):
    run = Run().train(range(3))
    run.model.register_comm_hook(run.model.process_group, allreduce_hook)
    run.train(range(3, 6))
    assert count_anchors(run) == len(flatten(run.module))
    assert_close([run.end()], Reference(2, 2).train(range(6)).own)


@on_ranks(4)
def test_state_of_a_parameter_that_ddp_does_not_average_is_not_sliced(rank, n):
    """Each rank keeps the full DiLoCo state of a parameter that was unfrozen after DDP was built.

    DDP does not average that parameter's gradient, so the parameter differs between the ranks of a node.
    """
    results = []
    for threshold in (0, step_state.SMALL_MODEL):
        with mock.patch.object(step_state, "SMALL_MODEL", threshold):
            model = build_model()
            model[4].requires_grad_(False)
            run = Run(model=model).train(range(3))
            model[4].requires_grad_(True)
            with mock.patch.object(Comparison, "find_difference", return_value=None):  # as with check="off"
                run.train(range(3, 4))
            assert run.is_sliced == (threshold == 0)
            assert run.handle.state["diloco"]["anchor"]["4.weight"].shape == model[4].weight.shape
            results.append(run.end())
    torch.testing.assert_close(*results, rtol=0, atol=0)
