"""Tests that nodes which have swapped their ranks resume from the parts on their own disks, or raise as before."""

import shutil

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.integrations.parts import load_parts, save_part
from tests.adapters.replicas import flatten
from tests.adapters.sliced import FEEDBACK, Run, pretend_large
from tests.support.gathering import gather_objects
from tests.support.nodes import connect_nodes
from tests.support.ranks import on_ranks

LACKS_FILE = "finds no state file"


def read_own_values(run):
    return flatten(run.module), run.handle.read_whole_state(), run.optimizer.state_dict()["state"]


@on_ranks(4, layout=("slices", "nodes", "ranks", "gradients"))
def test_each_rank_continues_the_rank_that_was_on_its_node(rank, n, layout, tmp_path):
    pipeline, size = "int8" if layout == "gradients" else FEEDBACK, 2 if layout in ("slices", "nodes") else None
    build = pretend_large(Run) if layout == "slices" else Run
    run = build(pipeline, size).train(range(3))
    assert run.is_sliced == (layout == "slices")
    save_part(run.handle, tmp_path / str(rank // 2))
    saved = gather_objects(read_own_values(run))
    run.end()

    resumed = build(pipeline, size)
    if layout == "gradients":  # the framework loads these
        resumed.module.load_state_dict(run.module.state_dict())
        resumed.optimizer.load_state_dict(run.optimizer.state_dict())
    assert load_parts(resumed.handle, tmp_path / str(1 - rank // 2))
    (weights, state, moments), expected = read_own_values(resumed), saved[(rank + 2) % n]
    torch.testing.assert_close((weights, moments), expected[::2], rtol=0, atol=0)
    torch.testing.assert_close(state.get("diloco", {}), expected[1].get("diloco", {}), rtol=0, atol=0)
    residuals = [each["error_feedback"]["residual"] for each in (state, expected[1], saved[rank][1])]
    torch.testing.assert_close(residuals[0], residuals[1], rtol=0, atol=0)
    assert not torch.equal(flatten(residuals[0].values()), flatten(residuals[2].values()))
    resumed.train(range(3, 6)).end()


@on_ranks(4)
def test_residuals_that_a_node_divides_among_its_ranks_are_sent_after_a_swap(rank, n, tmp_path):
    def build():
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64, bias=False))
        return model, torch.optim.SGD(model.parameters(), lr=0), pc.attach("int8", model, group=group)

    def take_step(model, optimizer, gradient):
        optimizer.zero_grad()
        (model(torch.eye(64)) * gradient.T).sum().backward()
        optimizer.step()
        return model.module.weight.grad.double()

    group, gradients = connect_nodes([0, 0, 1, 1]), torch.randn(n, 64, 64, generator=torch.Generator().manual_seed(0))
    model, optimizer, handle = build()
    unsent = gradients.double().mean(0) - take_step(model, optimizer, gradients[rank])
    assert unsent.abs().max() > 1e-3
    save_part(handle, tmp_path / str(rank // 2))
    dist.barrier()
    model, optimizer, handle = build()
    load_parts(handle, tmp_path / str(1 - rank // 2))
    for _ in range(3):
        unsent -= take_step(model, optimizer, torch.full((64, 64), 1e-20))  # under 0, the residuals would wait
    assert unsent.abs().max() < 1e-6


@on_ranks(3, flaw=("unequal nodes", "a copied disk", "gossip"))
def test_disks_that_hold_no_whole_checkpoint_of_equal_nodes_raise(rank, n, flaw, tmp_path):
    pipeline = "chain(local_sgd(2), gossip_avg('ring'))" if flaw == "gossip" else FEEDBACK
    disks = ([0, 0, 1], [1, 0, 0]) if flaw == "unequal nodes" else ([0, 1, 2], [1, 2, 0])
    run = Run(pipeline, None).train(range(3))
    save_part(run.handle, tmp_path / str(disks[0][rank]))
    run.end()
    dist.barrier()
    if flaw == "a copied disk" and rank == 0:
        shutil.rmtree(tmp_path / "2")
        shutil.copytree(tmp_path / "1", tmp_path / "2")
    dist.barrier()
    resumed = Run(pipeline, None)
    with pytest.raises(pc.PipelineError, match=LACKS_FILE):
        load_parts(resumed.handle, tmp_path / str(disks[1][rank]))
    resumed.handle.remove()
