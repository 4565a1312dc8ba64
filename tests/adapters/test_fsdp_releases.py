"""Tests of FSDP2 features that depend on the torch version, and of the warning for an untested version."""

import warnings
from unittest import mock

import pytest
import torch
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard

import ptcollect as pc
from tests.adapters.replicas import MEAN, assert_close, build_model
from tests.adapters.test_fsdp_steps import CLIPPED, INT8, build_mesh, clip, compute_gradients, run_backward, shard
from tests.support.platforms import needs_torch
from tests.support.ranks import on_ranks


@needs_torch("2.16", "uneven shards along other dims than the first")
@on_ranks(4, shape=((4,), (2, 2)))
def test_uneven_shards_along_the_last_dim_synchronize_and_resume(rank, n, shape):
    mesh, rows = build_mesh(*shape), compute_gradients(n)
    model = shard(mesh, shard_placement_fn=lambda param: Shard(param.ndim - 1))
    handle = pc.attach(CLIPPED, model, group="shards")
    assert_close(run_backward(model), [clip(rows)])
    handle.remove()

    handle = pc.attach(INT8, model, weights="int8")
    assert_close(run_backward(model), [rows.mean(0)], atol=0.02)
    saved = handle.state_dict()
    second = run_backward(model)
    handle.load_state_dict(saved)
    assert_close(run_backward(model), second, atol=0)


@needs_torch("2.16", "grad_dtype of sharded parameters")
@on_ranks(4, shape=((4,), (2, 2)), dtype=(torch.float32, torch.bfloat16), line=("dense", "int8"))
def test_grad_dtype_that_differs_from_the_parameter_dtype_is_preserved(rank, n, shape, dtype, line):
    model = build_model().to(dtype)
    for layer in model[::2]:
        layer.weight.grad_dtype = torch.bfloat16 if dtype == torch.float32 else torch.float32
    dtypes = [param.grad_dtype for param in model.parameters()]
    fully_shard(model, mesh=build_mesh(*shape), mp_policy=MixedPrecisionPolicy(reduce_dtype=torch.float32))
    pc.attach(line, model)
    for step in range(2):
        grads = run_backward(model, step)
        assert [grad.dtype for grad in grads] == dtypes
        assert_close(grads, [compute_gradients(n, [step]).mean(0)], atol=0.02)


@pytest.mark.skipif(torch.__version__ >= "2.15", reason="later releases have finalize_backward")
@on_ranks(2)
def test_gradients_are_synchronized_when_each_fsdp_unit_is_finalized_manually(rank, n):
    model = shard(build_mesh(n, 1))
    pc.attach(pc.chain(MEAN, pc.scale(3.0)), model)
    model.set_is_last_backward(False)
    model.set_requires_gradient_sync(False)
    run_backward(model)
    model.set_requires_gradient_sync(True)
    for module in (model, model[0], model[2]):
        unit = module._get_fsdp_state()._fsdp_param_group
        unit.post_backward()
        unit.finalize_backward()
    assert_close([param.grad for param in model.parameters()], [3 * compute_gradients(n).mean(0)])


@on_ranks(2)
def test_a_newer_torch_gets_one_warning_under_fsdp(rank, n):
    def count_warnings(version, models):
        with mock.patch("torch.__version__", version), warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for model in models:
                pc.attach(MEAN, model)
                run_backward(model)
        for warning in caught:
            assert f"this is torch {version}" in str(warning.message)
            assert warning.filename == __file__
        return len(caught)

    mesh = build_mesh(n)
    assert count_warnings("3.0.0", [build_model()]) == 0
    for version, count in {"2.9.0": 0, "2.16.3+cu130": 0, "2.100.0.dev20270101": 1, "3.0.0a0+git1234": 1}.items():
        assert count_warnings(version, [shard(mesh), shard(mesh)]) == count


@on_ranks(2)
def test_torch_2_8_raises_on_gloo_unless_fsdp_sums(rank, n):
    model = shard(build_mesh(1, n))
    with mock.patch("torch.__version__", "2.8.0"):
        with pytest.raises(pc.PipelineError, match=r"mean on gloo needs torch 2.9.*set_force_sum_reduction_for_comms"):
            pc.attach(INT8, model)
        for module in (model, model[0], model[2]):
            module.set_force_sum_reduction_for_comms(True)
        pc.attach(MEAN, model, group=model[0].weight.device_mesh["replicate"])
        assert_close(run_backward(model), [compute_gradients(n).mean(0)])
