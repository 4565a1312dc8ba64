"""A leaf of a tensor subclass keeps its meaning, or is refused by name."""

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, SequenceParallel, parallelize_module

import ptcollect as pc
from ptcollect.engine.distributed.process_groups import ALONE
from tests.support.ranks import on_ranks

MEAN = pc.average()
ATEN = torch.ops.aten


class Quantized(torch.Tensor):
    """A wrapper without memory of its own, whose values are a tenth of its integer `codes`."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, codes):
        wrapper = torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)
        wrapper.codes = codes
        return wrapper

    def __tensor_flatten__(self):
        return ["codes"], None

    @staticmethod
    def __tensor_unflatten__(tensors, *_):
        return Quantized(tensors["codes"])

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        if function in (ATEN.detach.default, ATEN.alias.default):
            return cls(args[0].codes)
        if function is ATEN.copy_.default and type(args[0]) is torch.Tensor and cls is Quantized:
            return args[0].copy_(args[1].codes / 10)
        raise NotImplementedError(str(function))


class Sealed(Quantized):
    pass


@on_ranks(2)
def test_a_wrapper_gives_its_values_or_is_refused_by_name(rank, n):
    codes = torch.tensor([10, 20]) * (rank + 1)
    assert MEAN(Quantized(codes)).tolist() == [1.5, 3]
    with pytest.raises(TypeError, match="leaf 'w': expected a tensor with memory, got a Sealed"):
        MEAN({"w": Sealed(codes)})


@on_ranks(2)
def test_quantized_weights_are_compared_and_broadcast_by_what_they_store(rank, n):
    for align in (
        lambda model: pc.sync_params(pc.broadcast(), model),
        lambda model: pc.attach("dense", model).remove(),
    ):
        model = nn.ParameterDict({"w": nn.Parameter(Sealed(torch.tensor([3, rank], dtype=torch.int8)))})
        align(model)
        assert model["w"].codes.tolist() == [3, 0]
    with pytest.raises(TypeError, match="'w' is a Sealed, which cannot hold a mean exactly"):
        pc.sync_params(MEAN, model)


@on_ranks(2)
def test_the_zeros_of_a_hessian_vector_product_are_averaged(rank, n):
    gate, weight = (torch.randn(512, 512, requires_grad=True) for _ in range(2))
    grads = torch.autograd.grad(gate.abs().sum() + weight.square().sum(), (gate, weight), create_graph=True)
    products = torch.autograd.grad(grads, (gate, weight), [torch.full_like(gate, rank + 1)] * 2)
    assert [mean.unique().item() for mean in pc.ring_reduce()(products)] == [0, 3]


@on_ranks(2)
def test_fake_tensors_and_subclasses_of_dtensor_are_refused(rank, n):
    class Mean(nn.Module):
        def forward(self, x):
            return MEAN(x * 1)

    class Special(DTensor):
        pass

    with pytest.raises(pc.PipelineError, match="cannot send a FakeTensor"):
        torch.export.export(Mean(), (torch.ones(2),), strict=False)
    leaf = DTensor.from_local(torch.ones(2), init_device_mesh("cpu", (n,)), [Replicate()])
    leaf.__class__ = Special
    with pytest.raises(TypeError, match="a subclass of DTensor"):
        MEAN(leaf)


def build_block():
    torch.manual_seed(1)
    return nn.Sequential(nn.LayerNorm(8), nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 8, bias=False)).double()


@on_ranks(4, differentiable=[None, True])
def test_a_sequence_parallel_block_with_gathered_outputs_has_the_gradients_of_one_process(rank, n, differentiable):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "tensor"))
    replica, part = mesh.get_coordinate()
    whole = build_block()
    inputs = torch.randn(2, 3, 4, 8, dtype=torch.float64)
    whole(inputs).prod(0).sum().backward()

    plan = {"0": SequenceParallel(), "1": ColwiseParallel(input_layouts=Shard(1)), "3": RowwiseParallel()}
    model = parallelize_module(build_block(), mesh["tensor"], plan)
    own = model(inputs[replica].chunk(2, 1)[part])
    pc.all_gather(own, group=mesh["data"], differentiable=differentiable).prod(0).sum().backward()
    pc.sync_grads(pc.average(axis="data"), model, group=mesh)
    for ours, theirs in zip(model.parameters(), whole.parameters(), strict=True):
        torch.testing.assert_close(ours.grad.full_tensor(), theirs.grad)


@on_ranks(4)
def test_a_differentiable_mean_takes_a_line_of_a_mesh_without_leaves(rank, n):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "expert"))
    tree = {"w": None if rank % 2 else torch.tensor(float(rank))}
    result = pc.average(axis="data")(tree, group=mesh, missing="zeros", differentiable=True)
    assert result == {"w": None if rank % 2 else 1}


@on_ranks(2)
def test_broadcast_copies_uint64(rank, n):
    leaf = torch.tensor([2**64 - 1 - rank], dtype=torch.uint64)
    assert pc.broadcast()(leaf).tolist() == [2**64 - 1]


@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (lambda: pc.all_gather(torch.ones(2, 2), axis=1), "movedim"),
        (lambda: pc.all_gather(torch.ones(2), axis=("a", "b"), group=ALONE), "Pass the DeviceMesh as group="),
        (lambda: pc.axis_index(0), "expected the name of a mesh dim"),
        (lambda: MEAN(torch.nested.nested_tensor([torch.ones(1), torch.ones(2)], layout=torch.jagged)), "unbind"),
    ],
)
def test_a_mistake_names_its_fix(call, advice):
    with pytest.raises((pc.PipelineError, TypeError), match=advice):
        call()
