"""Under HSDP, a custom transform gets shards, and must not factorize them as if they were the matrices."""

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from tests.support.platforms import needs_torch
from tests.support.ranks import on_ranks

pytestmark = needs_torch("2.8", "FSDP2 models")


@pc.transform(consensus=True, leafwise=True)
async def on_matrices(tree, reduce, *, function):
    return {path: function(mean) if mean.ndim == 2 else mean for path, mean in (await reduce(tree)).items()}


def truncate(g):
    u, s, vh = torch.linalg.svd(g, full_matrices=False)
    return u[:, :1] * s[:1] @ vh[:1]


def orthogonalize(g):
    return 1.5 * g - 0.5 * g @ g.T @ g


def rotate_and_back(g):
    rotation = torch.linalg.qr(torch.randn(4, 4, generator=pc.codecs.Key(0, "", 0, 0).generator(g.device))).Q
    return g @ rotation @ rotation.T


def compute_gradient(pipeline, rank, shape):
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
    model = fully_shard(nn.Linear(4, 8), mesh=mesh)
    pc.attach(pipeline, model, group=mesh["replicate"])
    model(torch.arange(4.0)[None] + rank).sum().backward()
    return model.weight.grad.full_tensor()


@on_ranks(4, function=(truncate, orthogonalize))
def test_a_factorization_of_a_shard_raises(rank, n, function):
    with pytest.raises(pc.PtcollectError, match=r"on_matrices.*on this rank's shard of leaf 'weight'"):
        compute_gradient(pc.chain(on_matrices(function=function), pc.average()), rank, (2, 2))


@on_ranks(4)
def test_whole_matrices_constants_and_built_in_factorizations_do_not_raise(rank, n):
    for stages, shape in (
        ([on_matrices(function=truncate)], (4, 1)),
        ([on_matrices(function=rotate_and_back)], (2, 2)),
        ([on_matrices(function=torch.clone), pc.low_rank(1)], (2, 2)),
    ):
        grad = compute_gradient(pc.chain(*stages, pc.average()), rank, shape)
        torch.testing.assert_close(grad, (torch.arange(4.0) + 1.5).expand(8, 4))
