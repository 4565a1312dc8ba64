"""Tests that in hierarchical averaging, each rank stores error-feedback residuals only for the data it compresses.

The results must be the same as with full-size residuals.
"""

import io

import optree
import torch
from torch import nn

import ptcollect as pc
from tests.support import oracle
from tests.support.nodes import connect_nodes
from tests.support.ranks import in_turn, on_ranks

SHAPES = {"a": (37, 101), "b": (101,), "c": (65, 64), "d": (), "e": (0, 3), "f": (5,)}
NUMEL = sum(torch.Size(shape).numel() for shape in SHAPES.values())
DTYPES = (torch.float32, torch.bfloat16)
LABELS = {3: (0, 1, 0), 4: (0, 0, 1, 1)}


class Net(nn.Module):
    """A model whose parameter gradients equal the tensors passed to `forward`."""

    def __init__(self):
        super().__init__()
        for name, shape in SHAPES.items():
            self.register_parameter(name, nn.Parameter(torch.zeros(shape)))

    def forward(self, grads):
        return sum((self.get_parameter(name) * grad).sum() for name, grad in grads.items())


def draw(rank, step, dtype=torch.float32):
    generator = torch.Generator().manual_seed(100 * step + rank)
    return {name: torch.randn(shape, generator=generator).to(dtype) for name, shape in SHAPES.items()}


def build_pipeline(codec="int8"):
    return pc.chain(pc.error_feedback(), pc.bucketize("30KiB"), pc.compress(codec), pc.average())


class Trainer:
    def __init__(self, pipeline, wrapper, group, dtype=torch.float32, **options):
        self.net = self.model = Net().to(dtype)
        if wrapper != "plain":
            unused = wrapper == "ddp, unused"
            self.model = nn.parallel.DistributedDataParallel(
                self.net, process_group=group, find_unused_parameters=unused
            )
        self.handle = pc.attach(pipeline, self.model, group=group, **options)

    def deliver(self, grads):
        self.model.zero_grad()
        self.model(grads).backward()
        return {name: param.grad.clone() for name, param in self.net.named_parameters()}

    def count_stored(self):
        leaves = optree.tree_leaves(self.handle.state_dict(gather=False))
        return sum(leaf.numel() for leaf in leaves if isinstance(leaf, torch.Tensor))


@on_ranks(3, 4, codec=("int8", "bf16", "topk", "sign"), wrapper=("ddp", "plain", "ddp, unused"), scale=in_turn((1, 64)))
def test_gradients_and_state_match_pipeline_update(rank, n, codec, wrapper, scale):
    pipeline, group = build_pipeline(codec), connect_nodes(LABELS[n])
    trainer, state = Trainer(pipeline, wrapper, group, loss_scale=scale), pipeline.init(Net())
    for step in range(5):
        grads = {name: scale * grad for name, grad in draw(rank, step).items()}
        if step == 2 and rank == 1:
            grads["c"][3, 3] = torch.inf
        expected, state = pipeline.update(grads, state, group=group, loss_scale=scale)
        torch.testing.assert_close(trainer.deliver(grads), expected, rtol=0, atol=0, equal_nan=True)
        if step == 3:  # the next step starts from whole residuals
            torch.testing.assert_close(trainer.handle.state, state, rtol=0, atol=0)
    norm = torch.cat([each.flatten() for each in state["error_feedback"]["residual"].values()]).norm()
    torch.testing.assert_close(torch.tensor(trainer.handle.metrics()["residual_norm"]), norm)


@on_ranks(3, 4, wrapper=("ddp", "plain"), dtype=DTYPES)
def test_residual_is_partitioned_among_the_ranks_of_a_node(rank, n, wrapper, dtype):
    trainer = Trainer(build_pipeline(), wrapper, connect_nodes(LABELS[n]), dtype)
    assert trainer.count_stored() == 0
    trainer.deliver(draw(rank, 0))
    counts = [None] * n
    torch.distributed.all_gather_object(counts, trainer.count_stored())
    assert sum(counts) == 2 * NUMEL
    assert n == 3 or max(counts) < 0.55 * NUMEL


@on_ranks(3, 4, wrapper=("ddp", "plain"), reads_state=(False, True), dtype=DTYPES)
def test_a_resumed_run_is_bitwise_equal(rank, n, wrapper, reads_state, dtype):
    group = connect_nodes(LABELS[n])
    first, second = (Trainer(build_pipeline(), wrapper, group, dtype) for _ in range(2))
    first.deliver(draw(rank, 0))
    if reads_state and rank == 0:
        pc.metrics(first.handle.state)
    torch.save(first.handle.state_dict(gather=False), file := io.BytesIO())
    second.handle.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert second.count_stored() == first.count_stored()
    for step in (1, 2):
        assert oracle.same_bits(second.deliver(draw(rank, step)), first.deliver(draw(rank, step)))


@on_ranks(4, size=(1, 2, 3, 5))
def test_mean_residual_is_preserved_when_full_and_sharded_residuals_are_loaded_at_another_world_size(rank, n, size):
    pipeline = build_pipeline()
    trainer = Trainer(pipeline, "ddp", connect_nodes(LABELS[n]))
    delivered = trainer.deliver(draw(rank, 0))
    if rank == 0:
        pc.metrics(trainer.handle.state)
    saved = trainer.handle.state_dict()
    if rank == 0:
        run = pc.simulate(pipeline, [optree.tree_map(torch.zeros_like, delivered)] * size, [saved] * size)
        for name, first in delivered.items():
            assert all(state["error_feedback"]["residual"].keys() == SHAPES.keys() for state in run.states)
            left = sum(state["error_feedback"]["residual"][name].double() for state in run.states) / size
            mean = sum(draw(each, 0)[name].double() for each in range(n)) / n
            torch.testing.assert_close(first + run.trees[0][name] + left, mean, rtol=0, atol=1e-5)


@on_ranks(4, wrapper=("ddp", "plain"))
def test_zeroing_residuals_in_the_handle_state_takes_effect_in_the_next_step(rank, n, wrapper):
    trainer = Trainer(build_pipeline(), wrapper, connect_nodes(LABELS[n]))
    zeros = optree.tree_map(torch.zeros_like, trainer.deliver(draw(rank, 0)))
    for residual in trainer.handle.state["error_feedback"]["residual"].values():
        residual.zero_()
    assert not any(grad.any() for grad in trainer.deliver(zeros).values())


@on_ranks(3, 4, codec=("int8", "bf16", "topk", "sign"), wrapper=in_turn(("ddp", "plain")), scale=in_turn((1, 1, 64)))
def test_bfloat16_gradients_are_conserved_and_match_pipeline_update(rank, n, codec, wrapper, scale):
    pipeline, group = build_pipeline(codec), connect_nodes(LABELS[n])
    trainer = Trainer(pipeline, wrapper, group, torch.bfloat16, loss_scale=scale)
    state = pipeline.init(trainer.net)
    state["error_feedback"]["residual"] = draw(rank, 9)  # whole residuals, as release 0.5 saved them
    trainer.handle.load_state_dict(state)
    balance = {name: residual.double() for name, residual in draw(rank, 9).items()}
    for step in range(3):
        grads = {name: scale * grad for name, grad in draw(rank, step, torch.bfloat16).items()}
        expected, state = pipeline.update(grads, state, group=group, loss_scale=scale)
        torch.testing.assert_close(trainer.deliver(grads), expected, rtol=0, atol=0)
        for name, total in balance.items():
            total.add_((grads[name].double() - expected[name].double()) / scale)
    for name, residual in trainer.handle.state["error_feedback"]["residual"].items():
        torch.distributed.all_reduce(lost := balance[name] - residual)
        assert (lost.abs() < 1e-5).all(), name


def test_a_bfloat16_result_saturates_and_its_excess_enters_the_residual():
    pipeline, largest = build_pipeline(), torch.finfo(torch.bfloat16).max
    tree, excess = {"w": torch.full((1024,), largest, dtype=torch.bfloat16)}, 0.003 * largest
    state = pipeline.init(tree) | {"error_feedback": {"residual": {"w": torch.full((1024,), excess)}}}
    run = pc.simulate(pipeline, [tree] * 4, [state] * 4, nodes=2)
    assert torch.equal(run.trees[0]["w"], tree["w"])
    mean = sum(each["error_feedback"]["residual"]["w"] for each in run.states) / 4
    torch.testing.assert_close(mean, torch.full((1024,), excess), rtol=1e-3, atol=0)
