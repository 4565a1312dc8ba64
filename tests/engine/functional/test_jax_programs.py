"""Six programs from JAX with Optax give its float64 numbers. fixtures/make_jax_results.py has the originals."""

import contextlib
import json
from pathlib import Path

import optree
import pytest
import torch
from torch.func import grad

import ptcollect as pc
from tests.support.pages import DOCS, read_blocks
from tests.support.ranks import on_ranks

torchopt = pytest.importorskip("torchopt")

STORED = json.loads((Path(__file__).parent / "fixtures" / "jax_results.json").read_text())
RANKS, STEPS, SAMPLES = 3, 4, 2
MEAN = pc.average()


def read(arrays):
    return {name: torch.tensor(values, dtype=torch.float64) for name, values in arrays.items()}


@contextlib.contextmanager
def enable_x64():
    torch.set_default_dtype(torch.float64)  # TorchOpt computes its schedules in this dtype
    try:
        yield
    finally:
        torch.set_default_dtype(torch.float32)


def loss(params, x, y):
    return torch.mean((torch.tanh(x @ params["w"]) + params["b"] - y) ** 2)


def train(optimizer, params, data):
    state = optimizer.init(params)
    for x, y in zip(data["x"], data["y"], strict=True):
        grads = grad(loss)(params, x, y)
        updates, state = optimizer.update(grads, state, params=params, inplace=False)
        params = torchopt.apply_updates(params, updates, inplace=False)
    return params


def adamw(params, data):
    schedule = torchopt.schedule.linear_schedule(0.1, 0.01, STEPS)
    sync = pc.as_torchopt(pc.chain(MEAN, pc.clip_by_global_norm(0.5)))
    return train(torchopt.chain(sync, torchopt.adamw(schedule, weight_decay=0.1)), params, data)


def masked_decay(params, data):
    decay = torchopt.transform.add_decayed_weights(0.3, mask={"w": True, "b": False})
    return train(torchopt.chain(pc.as_torchopt(MEAN), decay, torchopt.sgd(0.1, momentum=0.9)), params, data)


def accumulation(params, data):
    optimizer = torchopt.chain(pc.as_torchopt(MEAN), torchopt.adam(0.05))
    state = optimizer.init(params)
    for step in range(0, STEPS, 2):  # TorchOpt has no MultiSteps
        first, second = (grad(loss)(params, data["x"][each], data["y"][each]) for each in (step, step + 1))
        grads = optree.tree_map(lambda a, b: (a + b) / 2, first, second)
        updates, state = optimizer.update(grads, state, params=params, inplace=False)
        params = torchopt.apply_updates(params, updates, inplace=False)
    return params


def dp_sgd(params, data):
    sync = pc.chain(pc.all_reduce("sum"), pc.scale(1 / (RANKS * SAMPLES)))
    optimizer = torchopt.chain(pc.as_torchopt(sync), torchopt.sgd(0.2))
    state = optimizer.init(params)
    for step in range(STEPS):
        grads = torch.vmap(grad(loss), (None, 0, 0))(params, data["x"][step], data["y"][step])
        clipped = torch.vmap(pc.clip_by_global_norm(1.5))(grads)
        noisy = {name: g.sum(0) + 0.3 * data[f"noise_{name}"][step] for name, g in clipped.items()}
        updates, state = optimizer.update(noisy, state, inplace=False)
        params = torchopt.apply_updates(params, updates, inplace=False)
    return params


def maml(params, data):
    def adapt_and_test(params):
        optimizer = torchopt.chain(pc.as_torchopt(MEAN), torchopt.sgd(0.3))
        grads = grad(loss)(params, data["x"][0], data["y"][0])
        updates, _ = optimizer.update(grads, optimizer.init(params), inplace=False)
        return loss(torchopt.apply_updates(params, updates, inplace=False), data["x"][1], data["y"][1])

    return MEAN(grad(adapt_and_test)(params))


def ring(params, data):
    def attend(params):
        queries = keys = data["x"][0] @ params["w"] + params["b"]
        total = 0.0
        for hop in range(RANKS):
            source = (pc.axis_index() - hop) % RANKS
            total = total + (1 + source) * torch.sin(queries @ keys.T).sum()
            keys = pc.ppermute(keys, [(rank, (rank + 1) % RANKS) for rank in range(RANKS)])
        return total

    return grad(attend)(params)


PROGRAMS = {each.__name__: each for each in (adamw, masked_decay, accumulation, dp_sgd, maml, ring)}


@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.filterwarnings("ignore:There is a performance drop")  # for an operator of TorchOpt's Adam
def test_virtual_ranks_give_the_numbers_of_jax(name):
    params = {path: param.expand(RANKS, *param.shape) for path, param in read(STORED["params"]).items()}
    with enable_x64():
        results = pc.vmap(PROGRAMS[name])(params, read(STORED["data"]))
    torch.testing.assert_close(results, read(STORED["results"][name]), rtol=0, atol=1e-13)


@on_ranks(RANKS)
def test_the_step_of_the_migration_guide_gives_the_numbers_of_jax(rank, n):
    page, params, data = {"loss": loss}, read(STORED["params"]), read(STORED["data"])
    with enable_x64():
        for block in read_blocks(DOCS / "migration.md", "python"):
            exec(block.text, page)
        state = page["optimizer"].init(params)
        for x, y in zip(data["x"][rank], data["y"][rank], strict=True):
            params, state = page["step"](params, state, x, y)
    expected = {path: rows[rank] for path, rows in read(STORED["results"]["adamw"]).items()}
    torch.testing.assert_close(params, expected, rtol=0, atol=1e-13)


@on_ranks(RANKS, name=list(PROGRAMS))
def test_real_ranks_give_the_numbers_of_jax(rank, n, name):
    data, expected = (
        {key: x[rank] for key, x in read(each).items()} for each in (STORED["data"], STORED["results"][name])
    )
    with enable_x64():
        results = PROGRAMS[name](read(STORED["params"]), data)
    torch.testing.assert_close(results, expected, rtol=0, atol=1e-13)
