"""The derivatives, containers and errors of `all_gather`. Its values are tested in reducers/test_everyday_calls.py."""

import torch

import ptcollect as pc
from tests.support.ranks import on_ranks


@on_ranks(3, dtype=[torch.float32, torch.bfloat16, torch.complex64])
def test_backward_sends_as_much_as_forward(rank, n, dtype):
    def make_cotangents(sender):
        generator = torch.Generator().manual_seed(sender)
        return [torch.randint(200, (n, *leaf.shape), generator=generator).to(dtype) for leaf in leaves]

    leaves = [torch.ones(shape, dtype=dtype, requires_grad=True) for shape in ((50, 40), (), (0, 2))]
    with pc.traffic() as forward:
        gathered = pc.all_gather(leaves, differentiable=True)
    with pc.traffic() as backward:
        grads = torch.autograd.grad(gathered, leaves, make_cotangents(rank))
    assert backward.bytes == forward.bytes == (n - 1) * 2001 * dtype.itemsize
    for grad, *cotangents in zip(grads, *map(make_cotangents, range(n)), strict=True):
        assert torch.equal(grad, sum(each[rank].real.double() for each in cotangents).to(dtype))
