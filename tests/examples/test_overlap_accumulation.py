"""examples/overlap_accumulation.py, against a float64 loop and against a loop that waits for each mean."""

import copy
import io
import tempfile
from functools import partial
from pathlib import Path

import overlap_accumulation as example
import pytest
import torch
from torch import nn

import ptcollect as pc
from tests.support.gathering import gather_objects
from tests.support.ranks import on_ranks

STEPS, MICRO_BATCHES, MAX_NORM = 5, 3, 0.4
WITH_FEEDBACK = 'chain(error_feedback(), bucketize(), compress("sqrt4"), average())'


class Net(nn.Module):
    """Has a frozen layer, a layer that no batch uses, and one that only batches with a large first element use."""

    def __init__(self, dropout=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.frozen, self.hidden, self.rare, self.unused = (nn.Linear(6, 6) for _ in range(4))
        self.frozen.requires_grad_(False)
        self.dropout = nn.Dropout(dropout)

    def forward(self, batch):
        batch = batch.to(self.hidden.weight.dtype)
        output = self.hidden(self.dropout(self.frozen(batch).tanh()))
        if batch[0, 0] > 1.2:
            output = output + self.rare(batch)
        return (output - batch.flip(1)).square().mean()


def draw_batches(rank):
    return torch.randn(STEPS, MICRO_BATCHES, 4, 6, generator=torch.Generator().manual_seed(1 + rank))


def build_loop(pipeline, model, early):
    optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.5, weight_decay=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
    return example.OverlappedLoop(pc.parse(pipeline), model, optimizer, scheduler, early=early, max_norm=MAX_NORM)


def train(loop, batches):
    losses = [loop.take_step(step.unbind(), loop.model) for step in batches]
    loop.flush()
    return losses


def assert_equal(model, other):
    torch.testing.assert_close(model.state_dict(), other.state_dict(), rtol=0, atol=0)


def train_oracle(n, early):
    """Return the float64 model and each rank's losses. Early micro-batches see the model before the last update."""
    current = Net().double()
    previous, velocities, losses, norms = copy.deepcopy(current), {}, torch.zeros(n, STEPS).double(), []
    for step in range(STEPS):
        grads = {}
        for rank in range(n):
            for index, batch in enumerate(draw_batches(rank)[step]):
                model = copy.deepcopy(previous if index < early else current)
                loss = model(batch) / MICRO_BATCHES
                loss.backward()
                losses[rank, step] += loss.item()
                grads |= {k: grads.get(k, 0) + p.grad / n for k, p in model.named_parameters() if p.grad is not None}
        norms.append(sum(grad.square().sum() for grad in grads.values()) ** 0.5)
        previous = copy.deepcopy(current)
        for name, grad in grads.items():
            weight = current.get_parameter(name).data
            velocities[name] = 0.5 * velocities.get(name, 0) + grad * min(1, MAX_NORM / norms[-1]) + 0.1 * weight
            weight -= 0.5 * 0.8**step * velocities[name]
    assert max(norms) > MAX_NORM
    assert "rare.weight" in velocities
    return current, losses


@on_ranks(2, 3, early=(0, 1, MICRO_BATCHES, MICRO_BATCHES + 1))
def test_early_micro_batches_see_the_weights_before_the_last_update(rank, n, early):
    loop = build_loop("dense", Net(), early)
    losses = train(loop, draw_batches(rank))
    expected, expected_losses = train_oracle(n, early)
    torch.testing.assert_close(loop.model.state_dict(), expected.float().state_dict())
    torch.testing.assert_close(torch.stack(losses), expected_losses[rank].float())
    assert all(param.grad is None for param in loop.model.parameters())


@on_ranks(2, pipeline=("sqrt8", WITH_FEEDBACK), dtype=(torch.float32, torch.bfloat16))
def test_no_early_micro_batch_gives_the_bits_of_the_plain_loop(rank, n, pipeline, dtype):
    loop, plain = (build_loop(pipeline, Net().to(dtype), early=0) for _ in range(2))
    train(loop, draw_batches(rank))
    state = plain.pipeline.init(plain.model)
    for step in draw_batches(rank):
        plain.optimizer.zero_grad()
        for batch in step:
            (plain.model(batch) / MICRO_BATCHES).backward()
        params = {name: param for name, param in plain.model.named_parameters() if param.requires_grad}
        means, state = plain.pipeline.update({k: param.grad for k, param in params.items()}, state, missing="zeros")
        for name, param in params.items():
            param.grad = means[name]
        nn.utils.clip_grad_norm_(plain.model.parameters(), MAX_NORM)
        plain.optimizer.step()
        plain.scheduler.step()
    assert_equal(loop.model, plain.model)


@on_ranks(2, pipeline=("sqrt8", WITH_FEEDBACK), dtype=(torch.float32, torch.bfloat16), early=(1, MICRO_BATCHES))
def test_saving_and_resuming_change_no_bit_and_the_replicas_are_equal(rank, n, pipeline, dtype, early):
    batches = draw_batches(rank)
    unsaved, saved, resumed = (build_loop(pipeline, Net(dropout=0.3).to(dtype), early) for _ in range(3))
    torch.manual_seed(rank)
    train(unsaved, batches)

    torch.manual_seed(rank)
    for step in batches[:2]:
        saved.take_step(step.unbind(), saved.model)
    torch.save(saved.state_dict(), file := io.BytesIO())
    train(saved, batches[2:])

    resumed.take_step(batches[-1].unbind(), resumed.model)  # loading must drop this step's mean
    resumed.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    train(resumed, batches[2:])
    for model in (saved.model, resumed.model, *gather_objects(unsaved.model)):
        assert_equal(model, unsaved.model)


@on_ranks(2)
def test_a_rank_computes_its_early_micro_batches_before_its_peer_has_sent(rank, n):
    loop, batches = build_loop("sqrt8", Net(), early=2), draw_batches(rank)
    train(loop, batches[:1])  # the first call connects the ranks
    passes = []

    def compute_loss(batch):
        passes.append(batch)
        if len(passes) == MICRO_BATCHES + 2:
            torch.distributed.barrier()  # a rank that had waited for the mean would never arrive
        return loop.model(batch)

    if rank == 1:
        torch.distributed.barrier()
    for step in batches[1:3]:
        loop.take_step(step.unbind(), compute_loss if rank == 0 else loop.model)
    loop.flush()


@on_ranks(2)
def test_ranks_resume_from_the_latest_checkpoint_that_all_have(rank, n):
    build = partial(build_loop, "sqrt8", early=1)
    loop, resumed = build(Net()), build(Net())
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "best.pt").touch()
        assert example.resume(loop, folder) == 0
        for step, batches in enumerate(draw_batches(rank)[:2], 1):
            loop.take_step(batches.unbind(), loop.model)
            example.save_checkpoint(loop, folder, step)
        assert sorted(path.name for path in folder.iterdir()) == ["2.pt", "best.pt"]
        if rank == 0:  # rank 1 was killed before it had written this step
            (folder / "3.pt").touch()
        assert example.resume(resumed, folder) == 2
    for each in (loop, resumed):
        each.flush()
    assert_equal(resumed.model, loop.model)


def test_a_negative_number_of_early_micro_batches_raises():
    with pytest.raises(ValueError, match="early: expected a number of micro-batches from 0 up, got -1"):
        build_loop("sqrt8", Net(), early=-1)


def test_a_pipeline_on_weights_and_a_norm_of_zero_raise():
    with pytest.raises(ValueError, match="pipeline: expected one on gradients"):
        build_loop("recipes.diloco(2)", Net(), early=1)
    with pytest.raises(ValueError, match=r"max_norm: expected a positive number, or math\.inf"):
        example.OverlappedLoop(pc.parse("sqrt8"), Net(), None, None, early=1, max_norm=0)


@on_ranks(2)
def test_earlier_gradients_are_cleared_and_a_layer_that_is_unfrozen_later_raises(rank, n):
    model, batches = Net(), draw_batches(rank)
    model(batches[0, 0]).backward()
    loop = build_loop("dense", model, early=1)
    assert model.hidden.weight.grad is None
    model.frozen.requires_grad_()
    loop.take_step(batches[0].unbind(), model)
    with pytest.raises(ValueError, match="trains a parameter that the loop does not average"):
        loop.flush()
