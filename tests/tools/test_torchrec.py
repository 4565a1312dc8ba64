"""Attaches to torchrec's DistributedModelParallel and its CombinedOptimizer, on two CPU ranks."""

import logging
import warnings

import torch
import torch.distributed as dist
from torch.nn.utils import parameters_to_vector

import ptcollect as pc
from tests.support.ranks import on_ranks

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # these modules use deprecated parts of torch
    from torch.distributed.optim import _apply_optimizer_in_backward
    from torchrec import EmbeddingBagCollection, EmbeddingBagConfig, KeyedJaggedTensor
    from torchrec.distributed.embeddingbag import EmbeddingBagCollectionSharder
    from torchrec.distributed.model_parallel import DistributedModelParallel
    from torchrec.distributed.planner import EmbeddingShardingPlanner, ParameterConstraints, Topology
    from torchrec.models.dlrm import DLRM
    from torchrec.optim.keyed import CombinedOptimizer, KeyedOptimizerWrapper
    from torchrec.optim.optimizers import in_backward_optimizer_filter

TABLES = ["user", "item"]


def silence_torchrec():
    logging.disable(logging.WARNING)  # advice for its planner
    warnings.filterwarnings("ignore", category=FutureWarning, module="torchrec")


def select_dense(model):
    return dict(in_backward_optimizer_filter(model.named_parameters()))


def build(n):
    """Return a DLRM with sharded tables and replicated dense layers, and its optimizer."""
    torch.manual_seed(0)
    configs = [
        EmbeddingBagConfig(name=name, embedding_dim=8, num_embeddings=50, feature_names=[name]) for name in TABLES
    ]
    tables = EmbeddingBagCollection(configs, device=torch.device("meta"))
    module = DLRM(tables, 5, [8], [16, 1])
    _apply_optimizer_in_backward(torch.optim.SGD, tables.parameters(), {"lr": 0.5})
    sharders = [EmbeddingBagCollectionSharder()]
    constraints = {name: ParameterConstraints(sharding_types=["table_wise"]) for name in TABLES}
    planner = EmbeddingShardingPlanner(Topology(n, "cpu"), constraints=constraints)
    plan = planner.collective_plan(module, sharders, dist.group.WORLD)
    model = DistributedModelParallel(module, device=torch.device("cpu"), plan=plan, sharders=sharders)
    dense_optimizer = KeyedOptimizerWrapper(select_dense(model), lambda params: torch.optim.SGD(params, lr=0.2))
    return model, CombinedOptimizer([model.fused_optimizer, dense_optimizer])


def train(model, optimizer, seed):
    """Take six steps, and return the change of the dense weights."""
    torch.manual_seed(seed)
    initial_weights = read_dense(model)
    for _ in range(6):
        ids = KeyedJaggedTensor.from_lengths_sync(TABLES, torch.randint(50, (8,)), torch.ones(8, dtype=torch.int32))
        optimizer.zero_grad()
        (model(torch.randn(4, 5), ids) - 1).square().mean().backward()
        optimizer.step()
    return read_dense(model) - initial_weights


def read_dense(model):
    return parameters_to_vector(select_dense(model).values()).detach()


def assert_equal_replicas(model, n):
    weights = read_dense(model)
    replicas = [torch.empty_like(weights) for _ in range(n)]
    dist.all_gather(replicas, weights)
    assert all(torch.equal(replica, weights) for replica in replicas)


@on_ranks(2)
def test_dense_equals_the_unchanged_job(rank, n):
    silence_torchrec()
    expected = train(*build(n), seed=1 + rank)
    model, optimizer = build(n)
    handle = pc.attach("dense", model, optimizer)
    torch.testing.assert_close(train(model, optimizer, seed=1 + rank), expected, rtol=0, atol=1e-6)
    handle.remove()


@on_ranks(2)
def test_sqrt8_keeps_the_dense_replicas_equal_and_close_to_the_unchanged_job(rank, n):
    silence_torchrec()
    expected = train(*build(n), seed=1 + rank)
    model, optimizer = build(n)
    handle = pc.attach("sqrt8", model, optimizer)
    update = train(model, optimizer, seed=1 + rank)
    assert_equal_replicas(model, n)
    assert 1e-4 < (update - expected).norm() / expected.norm() < 0.03
    handle.remove()


@on_ranks(2)
def test_remove_restores_the_uncompressed_mean(rank, n):
    silence_torchrec()
    expected = train(*build(n), seed=1 + rank)
    model, optimizer = build(n)
    handle = pc.attach("sqrt8", model, optimizer)
    handle.remove()
    torch.testing.assert_close(train(model, optimizer, seed=1 + rank), expected, rtol=0, atol=1e-6)
    assert_equal_replicas(model, n)
