"""Tests that custom stages and containers under `pc.vmap` give the same results as on real ranks, or raise."""

import collections
import types
from dataclasses import dataclass
from typing import Any
from unittest import mock

import pytest
import torch
import torch.nn.functional as F

import ptcollect as pc
from ptcollect.codecs import Key
from ptcollect.engine.simulation import simulate as simulation

RANKS, CPU, RING = 5, torch.device("cpu"), pc.ring_reduce()
X = torch.randn(RANKS, 6, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


@dataclass(frozen=True, repr=False)
class before(pc.Transform):
    function: Any
    uses_step = True

    async def update(self, inner, tree, state, comm):
        given = {path: self.function(x, comm) for path, x in tree.items()}
        out, rest = await inner.apply(given, state["inner"], comm)
        return out, {"inner": rest}


def share(comm):
    return Key(comm.step, "shared", 0, 0).generator(CPU)


def seed(number):
    return torch.Generator().manual_seed(number)


def scale_by_parity(x, comm):
    number = comm.rank
    number += 1
    return x * (number % 2) + comm.rank


TRACED = {
    "an augmented assignment": scale_by_parity,
    "a division by the rank": lambda x, comm: x / (comm.rank + 3),
    "sampled clients": lambda x, comm: x * (torch.randperm(comm.size, generator=share(comm))[:2] == comm.rank).any(),
    "a negative power": lambda x, comm: x * 2**-comm.rank,
    "a sum of comparisons": lambda x, comm: x * ((comm.rank < 2) + (1 > comm.rank) - comm.rank / 3),  # noqa: SIM300
    "a draw in place": lambda x, comm: x * torch.empty(x.shape).uniform_(generator=share(comm)),
    "a draw from constants": lambda x, comm: x * torch.bernoulli(torch.full(x.shape, 0.5), generator=share(comm)),
    "arithmetic on the rank": lambda x, comm: x * (comm.rank % 2 + 1),
}
RANK_BY_RANK = {
    "a generator of its own": lambda x, comm: x + torch.randn(x.shape, generator=seed(comm.step)),
    "the rank as text": lambda x, comm: x + torch.rand(6, generator=Key(0, f"{comm.rank}", 0, 0).generator(CPU)),
    "the rank in the step": lambda x, comm: x + torch.rand(6, generator=Key(comm.rank + 7, "", 0, 0).generator(CPU)),
    "a seed per rank": lambda x, comm: x + torch.rand(6, generator=Key(comm.step, "own", comm.rank, 0).generator(CPU)),
    "a draw like the leaf": lambda x, comm: x + torch.empty_like(x).normal_(generator=share(comm)),
    "the rank in a set": lambda x, comm: -x if comm.rank in {0, 3} else x,
    "its parity in a dict": lambda x, comm: x * {0: 2.0}.get(comm.rank % 2, 1.0),
    "a branch on the rank": lambda x, comm: x if comm.rank == 1 else 2 * x,
    "a value on the host": lambda x, comm: x / x.norm().item(),
}


@pytest.mark.parametrize("name", [*TRACED, *RANK_BY_RANK])
def test_a_custom_transform_under_vmap_matches_simulate(name):
    sync = pc.chain(before((TRACED | RANK_BY_RANK)[name]), pc.clip_by_global_norm(9.0), pc.gossip_avg("ring"))
    states, state = None, sync.init(X[0])
    for _ in range(3):
        run = pc.simulate(sync, list(X), states)
        with mock.patch.object(simulation, "simulate", wraps=pc.simulate) as simulator:
            result, state = pc.vmap(sync.update)(X, state)
        states = run.states
        torch.testing.assert_close(result, torch.stack(run.trees), rtol=0, atol=1e-12)
        assert simulator.called == (name in RANK_BY_RANK)


def test_seeded_randomness_in_stateless_and_linear_stages_is_equal_on_all_ranks():
    def flip(x):
        return x * torch.randn(6, generator=seed(1)).sign()

    for sync in (pc.chain(pc.stateless(flip), RING), pc.chain(pc.linear(flip, flip), RING)):
        torch.testing.assert_close(pc.vmap(sync)(X), torch.stack(pc.simulate(sync, list(X)).trees))


def test_a_persistent_random_generator_gives_each_virtual_rank_different_values():
    generator = seed(0)
    sync = pc.chain(pc.stateless(lambda x: x + torch.randn(6, generator=generator)), pc.gossip_avg("ring"))
    again = seed(0)
    noise = sum(torch.randn(6, generator=again).double() for _ in range(RANKS))
    torch.testing.assert_close(pc.vmap(sync)(X).sum(0), X.sum(0) + noise)  # gossip keeps the sum


def test_random_values_under_vmap_differ_by_rank_unless_the_generator_comes_from_a_key():
    def draw(generator):
        return pc.vmap(lambda _: torch.rand(3, generator=generator()))(X)

    expected = torch.rand(3, generator=Key(1, "clients", 0, 0).generator(CPU))
    assert torch.equal(draw(lambda: Key(1, "clients", 0, 0).generator(CPU)), expected.expand(RANKS, 3))
    assert len(draw(lambda: seed(0)).unique(dim=0)) == RANKS
    with pytest.raises(pc.PipelineError, match="the rank is a batched tensor and cannot seed"):
        pc.vmap(lambda rank: Key(0, "own", rank, 0).generator(CPU))(torch.arange(RANKS))


def test_an_untraceable_stage_is_not_differentiable_and_its_exceptions_propagate():
    sync = pc.chain(before(RANK_BY_RANK["a branch on the rank"]), RING)
    with pytest.raises(pc.PipelineError, match=r"has no derivative; .* reads tensors as Python values"):
        pc.vmap(torch.func.grad(lambda x: sync.update(x, {"step": 0})[0].sum()))(X)
    with pytest.raises(ZeroDivisionError, match="by zero"):
        pc.vmap(pc.chain(before(lambda x, comm: 1 / 0), RING).update)(X, {"step": 0})


@dataclass(frozen=True, repr=False)
class normalized(pc.Transform):
    """A stage that divides by the global norm, reading either the in-place operand or the result of `all_reduce`."""

    in_place: bool

    async def update(self, inner, tree, state, comm):
        squares = sum(x.square().sum() for x in tree.values())
        total = await comm.all_reduce(squares)
        out, rest = await inner.apply(tree, state["inner"], comm)
        return {path: x / (squares if self.in_place else total).sqrt() for path, x in out.items()}, {"inner": rest}


@pytest.mark.parametrize("in_place", [False, True])
def test_all_reduce_gradients_are_correct_for_weights_shared_by_all_ranks(in_place):
    sync, w = pc.chain(normalized(in_place), RING), X[0] + 1
    expected = torch.func.grad(lambda ws: (ws.mean(0) / ws.norm() * X).sum())(w.repeat(RANKS, 1))
    gradients = pc.vmap(torch.func.grad(lambda w, x: (sync(w) * x).sum()), (None, 0))
    torch.testing.assert_close(gradients(w, X), expected)
    torch.testing.assert_close(torch.vmap(gradients, (0, None))(torch.stack([w, 2 * w]), X)[1], expected / 2)


def test_all_reduce_gradients_are_correct_for_a_tensor_captured_by_a_stage():
    def compute_loss(factor, x):
        class scaled(before):
            async def update(self, inner, tree, state, comm):
                total = await comm.all_reduce(factor.clone())
                return {path: leaf * total for path, leaf in tree.items()}, state

        return pc.chain(scaled(None), RING).update(x, {"step": 0})[0].sum()

    gradients = pc.vmap(torch.func.grad(compute_loss), (None, 0))(X[0, 0], X)
    torch.testing.assert_close(gradients, X.sum().expand(RANKS))  # each rank's factor enters the losses of all


@dataclass(frozen=True, repr=False)
class remembers_a_number(pc.Transform):
    function: Any
    stateful = True

    def init(self, inner, params):
        return {"number": 0.0, "inner": inner.begin(params)}

    async def update(self, inner, tree, state, comm):
        out, rest = await inner.apply(tree, state["inner"], comm)
        return out, {"number": self.function(*tree.values(), *out.values()).item(), "inner": rest}


def test_a_python_scalar_in_the_state_must_be_equal_on_all_ranks():
    shared, own = (pc.chain(remembers_a_number(f), RING) for f in (lambda x, y: y.sum(), lambda x, y: x.sum()))
    _, state = pc.vmap(shared.update)(X, shared.init(X[0]))
    assert state["remembers_a_number"]["number"] == pytest.approx(float(X.sum()) / RANKS)
    with pytest.raises(pc.PipelineError, match=r"rank 0 has .* rank 1 has .* keep the number as a tensor"):
        pc.vmap(own.update)(X, own.init(X[0]))


def test_a_reducer_can_read_the_step():
    @pc.reducer(consensus=False, uses_step=True)
    async def butterfly(x, comm):
        peer = comm.rank ^ (1 << comm.step % 2)
        return (x + comm.decode((await comm.exchange(send={peer: comm.encode(x)}, recv={peer: len(x)}))[peer])) / 2

    x, state = X[:4], butterfly().init(X[0])
    for _ in range(2):
        x, state = pc.vmap(butterfly().update)(x, state)
    torch.testing.assert_close(x, X[:4].mean(0).expand(4, 6))


@dataclass(frozen=True, slots=True)
class Batch:
    x: Any
    name: str = "train"


@dataclass
class Registered:
    x: Any


class Encoding(collections.UserDict):
    x = property(lambda self: self["x"])


torch.export.register_dataclass(Registered, serialized_type_name="tests.Registered")


@pytest.mark.parametrize("kind", [Batch, Registered, Encoding, types.SimpleNamespace])
def test_vmap_splits_and_stacks_dataclasses_and_other_containers(kind):
    result = pc.vmap(lambda batch: kind(x=F.relu(batch.x.x[0]).sum()), 1)(kind(x=Batch([X.T])))
    assert type(result) is kind
    torch.testing.assert_close(result.x, X.relu().sum(1))


def test_vmap_broadcasts_a_scalar_tensor_in_a_container_to_all_ranks():
    torch.testing.assert_close(pc.vmap(lambda batch: batch.x * batch.name)(Batch(X, torch.tensor(2.0))), 2 * X)
    with pytest.raises(TypeError, match=r"an int or None in in_dims for all of args\[0\]"):
        pc.vmap(print, (Batch(0, None),))(Batch(X, X[0]))


def test_a_container_may_refer_to_itself():
    config = types.SimpleNamespace(factor=2.0)
    config.optimizer = types.SimpleNamespace(parent=config)
    torch.testing.assert_close(pc.vmap(lambda x, config: x * config.optimizer.parent.factor)(X, config), 2 * X)


def test_vmap_warns_about_tensors_in_a_container_that_it_cannot_split():
    class Custom:
        def __init__(self, x):
            self.x = x

    def add(x, shared):
        return x.sum() + shared.x.sum()

    for shared in (Custom(X), Batch(X.T)):
        with pytest.warns(UserWarning, match=r"args\[1\] is a \w+, whose tensors are not split"):
            torch.testing.assert_close(pc.vmap(add)(X, shared), X.sum(1) + X.sum())
        torch.testing.assert_close(pc.vmap(add, (0, None))(X, shared), X.sum(1) + X.sum())
    with pytest.raises(ValueError, match=r"expected 5 ranks in dim 0 of args\[0\], got the shape \(6, 5\)"):
        pc.vmap(print)(Batch([X, X.T]))
