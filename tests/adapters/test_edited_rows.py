"""Tests that DiLoCo keeps an edit of a few rows in any kind of parameter, and tells what edits cost."""

import copy
import warnings

import pytest
import torch
from torch import nn
from torch.utils._pytree import tree_map_only

import ptcollect as pc
from ptcollect.integrations.resuming import load_state
from tests.adapters.test_edits import DILOCO, PIPELINES, build_model, train
from tests.adapters.test_loops_without_edits import build_sync
from tests.support.gathering import gather_objects
from tests.support.ranks import on_ranks


class Tagged(nn.Parameter):
    pass


class Logged(torch.Tensor):
    """A subclass that torch's default ``__torch_function__`` keeps through every operation."""


class Wrapped(torch.Tensor):
    """A wrapper without memory of its own, as the weights of float8 training are."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, inner):
        wrapper = torch.Tensor._make_wrapper_subclass(cls, inner.shape, dtype=inner.dtype)
        wrapper.inner = inner
        return wrapper

    def __tensor_flatten__(self):
        return ["inner"], None

    @staticmethod
    def __tensor_unflatten__(tensors, *_):
        return Wrapped(tensors["inner"])

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        inner_args, inner_kwargs = tree_map_only(Wrapped, lambda x: x.inner, (args, kwargs or {}))
        result = function(*inner_args, **inner_kwargs)
        return Wrapped(result) if function is torch.ops.aten.detach.default else result


KINDS = {
    "plain": nn.Parameter,
    "bf16": lambda values: nn.Parameter(values.bfloat16()),
    "vector": lambda values: nn.Parameter(values[:, 0].clone()),
    "complex": lambda values: nn.Parameter(1j * values),
    "subclass": Tagged,
    "torch function": lambda values: nn.Parameter(values.as_subclass(Logged)),
    "wrapper": lambda values: nn.Parameter(Wrapped(values)),
}


def build_table(kind="plain"):
    torch.manual_seed(0)
    model = nn.Module()
    model.weight = KINDS[kind](torch.randn(4096, 64).sign())
    return model, torch.optim.SGD(model.parameters(), 1e-4)


def read_weight(model):
    return (
        torch.empty(model.weight.shape, dtype=model.weight.dtype).copy_(model.weight.detach()).as_subclass(torch.Tensor)
    )


def take_steps(model, optimizer, rank, steps, sync=lambda: None):
    for step in steps:
        generator = torch.Generator().manual_seed(100 * step + rank)
        model.weight.grad = torch.randn(model.weight.shape, generator=generator).to(model.weight.dtype)
        optimizer.step()
        sync()


@on_ranks(2, use=("attach", "sync_params"), kind=KINDS)
def test_a_zeroed_row_stays_in_any_kind_of_parameter(rank, n, use, kind):
    model, optimizer = build_table(kind)
    sync = build_sync(use, DILOCO, model, optimizer)
    take_steps(model, optimizer, rank, range(5), sync)
    edited = read_weight(model)
    edited[7] = 0
    model.weight.data.copy_(edited)
    take_steps(model, optimizer, rank, range(5, 16), sync)
    assert read_weight(model)[7].abs().max() < 0.01
    assert torch.equal(*gather_objects(read_weight(model)))


@on_ranks(2, kind=KINDS)
def test_a_load_between_the_samples_stays_in_any_kind_of_parameter(rank, n, kind):
    model, optimizer = build_table(kind)
    pc.attach(DILOCO, model, optimizer)
    take_steps(model, optimizer, rank, range(5))
    loaded = read_weight(model)
    loaded.view(-1)[1] = 0
    model.load_state_dict({"weight": loaded})
    take_steps(model, optimizer, rank, range(5, 16))
    assert read_weight(model).view(-1)[1].abs() < 0.01


@on_ranks(2, pipeline=PIPELINES, at=(4, 6), resumes=(False, True))
def test_a_row_of_one_rank_gets_the_plain_mean(rank, n, pipeline, at, resumes):
    model, optimizer = build_table()
    expected = read_weight(model)[4000] / 2
    handle = pc.attach(PIPELINES[pipeline], model, optimizer)
    take_steps(model, optimizer, rank, range(at))
    model.weight.data[4000] *= rank
    if resumes:
        saved = copy.deepcopy(handle.state_dict())
        handle.finish()
        model, optimizer = build_table()
        handle = pc.attach(PIPELINES[pipeline], model, optimizer)
        handle.load_state_dict(saved)
    take_steps(model, optimizer, rank, range(at, 20))
    handle.finish()
    torch.testing.assert_close(read_weight(model)[4000], expected, rtol=0, atol=0.02)


@on_ranks(2, kind=("plain", "complex"), gather=(False, True), is_edited=(False, True))
def test_a_row_that_is_edited_in_the_model_of_a_checkpoint_stays(rank, n, kind, gather, is_edited):
    model, optimizer = build_table(kind)
    handle = pc.attach(DILOCO, model, optimizer)
    optimizer.param_groups[0]["lr"] = 0.1  # so that the replicas differ by more than a rounding to bf16
    take_steps(model, optimizer, rank, range(6))
    saved, own = copy.deepcopy(handle.state_dict(gather=gather)), read_weight(model)
    handle.finish()
    stored = read_weight(model)
    if is_edited:
        stored[4000] = 5.0

    model, optimizer = build_table(kind)
    handle = pc.attach(DILOCO, model, optimizer)
    model.load_state_dict({"weight": stored})
    load_state(handle, saved, stored={"weight"})
    assert torch.equal(read_weight(model), stored if is_edited else own)
    optimizer.param_groups[0]["lr"] = 0.0
    take_steps(model, optimizer, rank, range(6))
    assert torch.equal(read_weight(model)[4000], stored[4000]) == is_edited


@on_ranks(2)
def test_an_edit_of_one_ranks_own_model_stays_in_a_resume(rank, n):
    model, optimizer = build_table()
    handle = pc.attach(DILOCO, model, optimizer)
    take_steps(model, optimizer, rank, range(6))
    saved = copy.deepcopy(handle.state_dict(gather=False))
    model.weight.data[9] *= 1 - rank
    expected = read_weight(model)
    load_state(handle, saved, stored={"weight"})
    assert torch.equal(read_weight(model), expected)
    handle.finish()


@on_ranks(2)
def test_a_parameter_that_is_resized_in_a_local_step_is_still_sampled(rank, n):
    model, optimizer = build_table()
    pc.attach(DILOCO, model, optimizer)
    take_steps(model, optimizer, rank, range(1))
    whole = model.weight.data
    model.weight.grad, model.weight.data = None, whole[:100]
    optimizer.step()
    whole[7] = 0
    model.weight.data = whole
    take_steps(model, optimizer, rank, range(10))
    assert model.weight[7].abs().max() < 0.01


@on_ranks(2, use=("attach", "sync_params"), edited_steps=((2,), (2, 10), (2, 10, 18)), codec=("int8", "sign"))
def test_repeated_edits_warn_once_they_outweigh_the_rounds(rank, n, use, edited_steps, codec):
    model = build_model()
    optimizer = torch.optim.SGD(model.parameters(), 1e-4)
    pipeline = f"chain(diloco(4), error_feedback(), bucketize(), compress('{codec}'), all_gather_avg())"
    sync = build_sync(use, pipeline, model, optimizer)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for step in range(28):
            train(model, optimizer, rank, [step])
            sync()
            if step in edited_steps:
                model[2].weight.data[step % 3] += 1
    # An edit sends 256 bytes. A round sends about 230 in int8, and under 100 as signs.
    assert len(caught) == (codec == "sign" and len(edited_steps) > 1)
    for warning in caught:
        with pytest.warns(UserWarning, match=r"have sent 512 bytes.*of '2\.weight'\. Collect such edits"):
            warnings.warn(warning.message, stacklevel=1)
