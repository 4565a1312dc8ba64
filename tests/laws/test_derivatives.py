"""Test that derivatives match a float64 reference over all ranks, or raise an error that names the stage (law 16)."""

import pytest
import torch

import ptcollect as pc
from tests.support import oracle
from tests.support.forward_ad import load_forward_ad
from tests.support.ranks import on_ranks
from tests.support.tables import PIPELINES, STATEFUL

load_forward_ad()

ROWS = (*PIPELINES, *STATEFUL)
NO_DERIVATIVE = {"senders_avg", "median_avg", "trimmed_mean", "capped_avg", "low_rank"}


def draw(n):
    """Return random inputs, tangents and cotangents for `n` ranks."""
    return torch.randn(3, n, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(n))


def oracle_jacobian(row, x):
    """Return the expected Jacobian at `x` of the pipeline in the test case `row`.

    It is computed by central differences of the float64 reference implementation, which ignores compression.
    """

    def evaluate(inputs):
        return torch.stack([rank[0].value for rank in oracle.expected(row.steps, list(inputs))]).flatten()

    steps = 1e-5 * torch.eye(x.numel(), dtype=torch.float64).view(-1, *x.shape)
    return torch.stack([evaluate(x + step) - evaluate(x - step) for step in steps], 1) / 2e-5


def first_step(row, **options):
    return lambda x: row.pipeline.update(x, row.pipeline.init(torch.zeros(3, dtype=x.dtype)), **options)[0]


def find_refused(row):
    return next((stage.name for stage in row.pipeline.all_stages() if stage.name in NO_DERIVATIVE), None)


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.id)
def test_law_16_jacobians_under_vmap_match_the_reference_or_raise(row):
    n = max(4, row.ranks)
    x, function = draw(n)[0], pc.vmap(first_step(row), axes=row.mesh and row.mesh(n))
    expected = None if find_refused(row) else oracle_jacobian(row, x)
    for jacobian in (torch.func.jacrev, torch.func.jacfwd):
        if expected is None:
            with pytest.raises(pc.PipelineError, match=rf"{find_refused(row)}\(.*has no derivative"):
                jacobian(function)(x)
        else:
            torch.testing.assert_close(jacobian(function)(x).reshape(expected.shape), expected, rtol=0, atol=1e-8)


@on_ranks(4)
def test_law_16_gradients_on_real_ranks_match_the_reference_or_raise(rank, n):
    x, _, cotangent = draw(n)
    for index, row in enumerate(row for row in ROWS[::2] if row.ranks <= n):
        own = x[rank].clone().requires_grad_()
        result = first_step(row, group=row.group(n), differentiable=True)(own)
        torch.testing.assert_close(result, first_step(row, group=row.group(n))(x[rank]), rtol=0, atol=1e-14)
        if find_refused(row):
            with pytest.raises(pc.PipelineError, match=find_refused(row)):
                result.backward(cotangent[rank])
            continue
        result.backward(cotangent[rank])
        gradients = [torch.empty_like(own) for _ in range(n)]
        torch.distributed.all_gather(gradients, own.grad)
        if index % n == rank:  # the oracle is slow, so the ranks take turns
            expected = cotangent.flatten() @ oracle_jacobian(row, x)
            torch.testing.assert_close(torch.cat(gradients), expected, rtol=0, atol=1e-8, msg=row.id)
