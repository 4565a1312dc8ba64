"""Tests of ``weights=``, which compresses FSDP2's weight all-gather.

It rounds only floating-point weights, warns about modules that it skips, and stops when its handle is removed. See also
tests/lora/.
"""

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import ptcollect as pc
from tests.support.ranks import on_ranks


def build_layers(count):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(64, 64) for _ in range(count)))


def shard(model, **options):
    for module in (*model, model):
        fully_shard(module, **options)
    return model


@on_ranks(4, install=("attach", "sync_fsdp"), reshards=(False, 2))
def test_after_remove_the_model_computes_with_exact_weights(rank, n, install, reshards):
    model, x = shard(build_layers(2), reshard_after_forward=reshards), torch.randn(4, 64) + rank
    handle = getattr(pc, install)("sqrt8", model, weights="sqrt8")
    with torch.no_grad():
        exact = build_layers(2)(x)
        assert not torch.equal(model(x), exact)
        handle.remove()
        assert torch.equal(model(x), exact)


@on_ranks(2)
def test_decayed_columns_do_not_coarsen_the_other_weights(rank, n):
    model = build_layers(1)
    model[0].weight.data[:, ::32] *= 1e-12
    weight, bias = (param.detach().double() for param in model.parameters())
    pc.attach("sqrt8", shard(model), weights="sqrt8")
    with torch.no_grad():
        assert model(torch.eye(64)).double().dist(weight.T + bias) < 0.008 * (weight.T + bias).norm()


@on_ranks(2)
def test_remove_discards_prefetched_weights(rank, n):
    model, x = shard(build_layers(2)), torch.randn(4, 64) + rank
    handle = pc.attach("sqrt8", model, weights="sqrt8")
    model[0].unshard(async_op=True)
    handle.remove()
    assert torch.equal(model(x), build_layers(2)(x))


@on_ranks(2)
def test_one_warning_names_the_uncompressed_modules_and_the_reasons(rank, n):
    def build(dtypes):
        model = build_layers(len(dtypes))
        for layer, dtype in zip(model, dtypes, strict=True):
            layer.extra = nn.Parameter(torch.ones(8, dtype=dtype), requires_grad=False)
        return model

    model, x = shard(build([torch.uint8] + [torch.bfloat16] * 5)), torch.randn(4, 64) + rank
    message = r"module '0', weights are already.*'1', '2', '3' and 2 more, weights mix torch.bfloat16.*param_dtype"
    with pytest.warns(RuntimeWarning, match=message) as caught:
        pc.attach("sqrt8", model, weights="sqrt8")
    assert len(caught) == 1
    assert torch.equal(model(x), build_layers(6)(x))

    model = shard(build([torch.bfloat16]), mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    pc.attach("sqrt8", model, weights="sqrt8")
    with pc.traffic() as sent:
        model(x)
    assert 0 < sent.bytes < 1.2 * 65 * 64 / n
