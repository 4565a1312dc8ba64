"""Tests of `attach` with mid-training events: new layers, evaluation, DDP's ``join()``, detaching and checkpoints."""

import copy
import gc
import warnings
from dataclasses import dataclass
from fractions import Fraction

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.adapters.replicas import (
    MEAN,
    OUTER_LR,
    Reference,
    assert_close,
    assert_equal_on_ranks,
    build_diloco,
    build_model,
    build_sgd,
    compute_loss,
    flatten,
    load,
    save_on_first_rank,
    take_step,
    train,
)
from tests.support.ranks import on_ranks


def start(model, pipeline=None):
    optimizer = build_sgd(model)
    return model, optimizer, pc.attach(pipeline or build_diloco(3), model, optimizer)


def add_layer(model, optimizer, seed):
    torch.manual_seed(seed)
    model.append(nn.Linear(4, 4).to(model[0].weight.dtype))
    optimizer.add_param_group({"params": model[-1].parameters()})


@on_ranks(2)
def test_checkpoint_saved_right_after_adding_a_layer_resumes_exactly(rank, n):
    first, resumed = start(build_model()), start(build_model(1))
    train(*first[:2], range(4))
    add_layer(*first[:2], seed=10 + rank)
    add_layer(*resumed[:2], seed=20 + rank)
    load(save_on_first_rank(*first), *resumed)
    for model, optimizer, _ in (first, resumed):
        train(model, optimizer, range(4, 9))
        assert_equal_on_ranks(model)
    assert_close(resumed[0], first[0], atol=0)


@on_ranks(2, 3)
def test_averaged_context_exposes_mean_weights_without_affecting_training(rank, n):
    (model, optimizer, handle), twin, resumed = start(build_model()), start(build_model()), start(build_model(1))
    train(model, optimizer, range(5))
    with handle.averaged():
        with handle.averaged():
            assert_equal_on_ranks(model)
        saved = save_on_first_rank(model, optimizer, handle)
        with pytest.raises(pc.PipelineError, match=r"optimizer.step\(\) was called within handle.averaged\(\)"):
            take_step(model, optimizer, 5, rank)
        assert_close(model, Reference(n, 3, OUTER_LR).train(range(5)).run_round().models[rank])
    load(saved, *resumed)
    train(*twin[:2], range(10))
    for each in ((model, optimizer), resumed[:2]):
        train(*each, range(5, 10))
        assert_close(each[0], twin[0], atol=0)


@on_ranks(2, 3)
def test_ddp_join_averages_weights_with_even_inputs_and_raises_with_uneven_inputs(rank, n):
    model, optimizer, _ = start(DistributedDataParallel(build_model()))
    with model.join():
        train(model, optimizer, range(5))
    assert_close(model, Reference(n, 3, OUTER_LR).train(range(5)).run_round().models[rank])

    for shortest in (2, 3):  # the next step is a round, or a local one
        model, optimizer, _ = start(DistributedDataParallel(build_model()))
        with pytest.raises(pc.PipelineError, match="1 of the ranks ran out of inputs"), model.join():
            train(model, optimizer, range(shortest + 2 * rank))


@on_ranks(2, kind=("gradients", "diloco"))
def test_ddp_after_remove_is_as_if_never_attached(rank, n, kind):
    def attach_and_remove():
        model, optimizer, handle = start(DistributedDataParallel(build_model()), MEAN if kind == "gradients" else None)
        train(model, optimizer, range(3))
        handle.remove()
        return model, DistributedDataParallel(copy.deepcopy(model.module))

    def add_up(calls, bucket):
        calls.append(bucket.index())
        work = torch.distributed.all_reduce(bucket.buffer(), async_op=True)
        return work.get_future().then(lambda future: future.value()[0])

    models = attach_and_remove()
    for model in models:
        with model.join(divide_by_initial_world_size=False):
            train(model, build_sgd(model), range(1 + 2 * rank))
    assert_close(*models, atol=0)

    models, calls = attach_and_remove(), ([], [])
    for model, own in zip(models, calls, strict=True):
        model.register_comm_hook(own, add_up)
        train(model, build_sgd(model), range(3))
    assert calls == ([0] * 3, [0] * 3)
    assert_close(*models, atol=0)


def count_hooks(model, optimizer):
    tables = [x for owner in (*model.modules(), optimizer) for name, x in vars(owner).items() if "hook" in name]
    tables += [x for param in model.parameters() for x in (param._post_accumulate_grad_hooks, param._backward_hooks)]
    return sum(len(table) for table in tables if isinstance(table, (dict, list)))


def count_tensor_bytes():
    gc.collect()
    storages = [x.untyped_storage() for x in gc.get_objects() if type(x) is torch.Tensor and not x.is_meta]
    return sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())


@on_ranks(2, kind=("streaming", "streaming_on_ddp", "int8_on_ddp"))
def test_cycles_of_attach_and_remove_leak_nothing(rank, n, kind):
    model = DistributedDataParallel(build_model(width=64)) if "ddp" in kind else build_model(width=64)
    optimizer, sizes = build_sgd(model), []
    hooks = count_hooks(model, optimizer)
    for cycle in range(8):
        pipeline = "int8" if "int8" in kind else pc.recipes.streaming_diloco(2, fragments=1, delay=1)
        handle = pc.attach(pipeline, model, optimizer)
        train(model, optimizer, range(2))  # it ends with a fragment in flight
        handle.finish()
        handle.remove()
        assert count_hooks(model, optimizer) == hooks
        if cycle in (1, 7):
            sizes.append(count_tensor_bytes())
    # The communication thread may still hold its last call. A leak would be two copies in each cycle.
    assert sizes[1] - sizes[0] < 3 * 4 * len(flatten(model))


def interrupt(*_):
    raise KeyboardInterrupt


@on_ranks(2, kind=("plain", "ddp", "diloco"))
def test_state_dict_in_an_interrupt_handler_returns_the_last_completed_step(rank, n, kind):
    """A checkpoint saved on KeyboardInterrupt holds the state of the last completed step.

    Rank 1 is interrupted between two steps, while rank 0 has already begun to communicate for the next step.
    """
    int8 = pc.chain(pc.error_feedback(), pc.bucketize(16), pc.compress("int8"), pc.ring_reduce())
    model = DistributedDataParallel(build_model(), bucket_cap_mb=1e-5) if kind == "ddp" else build_model()
    model, optimizer, handle = start(model, pc.chain(pc.diloco(3), int8) if kind == "diloco" else int8)
    train(model, optimizer, range(5))
    expected = copy.deepcopy(handle.state_dict())
    try:
        if rank == 0 and kind == "diloco":
            with pytest.raises(pc.TreeMismatchError, match="state_dict"):  # the peer's save ends the round
                take_step(model, optimizer, 5, rank)
        elif rank == 0:
            next(model.parameters()).register_hook(interrupt)  # the last gradient, after the other buckets have left
            compute_loss(model, 5, rank).backward()
        interrupt()
    except KeyboardInterrupt:
        saved = handle.state_dict()
    assert_same(saved.get("pipeline", saved), expected.get("pipeline", expected))


def assert_same(actual, expected):
    (leaves, layout), (expected_leaves, expected_layout) = map(torch.utils._pytree.tree_flatten, (actual, expected))
    assert layout == expected_layout
    for a, b in zip(leaves, expected_leaves, strict=True):
        assert torch.equal(a, b) if isinstance(a, torch.Tensor) else a == b


@dataclass
class Schedule:
    position: Fraction


@on_ranks(2)
def test_gathered_checkpoint_accepts_custom_optimizer_objects_only_if_all_ranks_use_their_class(rank, n):
    first, resumed = start(build_model()), start(build_model(1))
    model, optimizer, handle = first
    train(model, optimizer, range(2))
    optimizer.param_groups[0]["schedule"] = Schedule(Fraction(1 + rank, 7))
    optimizer.state[model[0].bias]["seen"] = {rank, 5}
    load(save_on_first_rank(*first), *resumed)
    assert resumed[1].param_groups[0]["schedule"] == Schedule(Fraction(1 + rank, 7))
    assert_close(resumed[0], model, atol=0)

    if rank == 0:
        del optimizer.param_groups[0]["schedule"]
    with pytest.raises(pc.PtcollectError, match=r"the saved state: it contains .*Schedule.*add_safe_globals"):
        handle.state_dict()
    resumed[2].load_state_dict(handle.state_dict(gather=False))
    assert resumed[1].param_groups[0].get("schedule") == optimizer.param_groups[0].get("schedule")


@on_ranks(3)
def test_resuming_on_fewer_ranks_averages_the_loaded_per_rank_weights(rank, n):
    model, optimizer, handle = start(build_model())
    train(model, optimizer, range(5))
    saved, pair = copy.deepcopy(handle.state_dict(gather=False)), dist.new_group([0, 1])
    if rank < 2:
        resumed = build_model(1)
        handle = pc.attach(build_diloco(3), resumed, build_sgd(resumed), group=pair)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "only the first of 3 ranks")
            handle.load_state_dict(saved)
        reference = Reference(n, 3, OUTER_LR).train(range(5))
        assert_close(resumed, [(flatten(reference.models[0]) + flatten(reference.models[1])) / 2])
