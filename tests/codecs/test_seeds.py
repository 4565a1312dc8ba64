"""`seed=` selects the random numbers of every stage that draws some."""

import os
import pickle
from functools import partial
from unittest import mock

import pytest
import torch

import ptcollect as pc
from tests.support.ranks import on_ranks

C = pc.codecs
CPU = torch.device("cpu")
KEY = C.Key(3, "w", 1, 0)
CODECS = {
    **{name: getattr(C, name) for name in ("sqrt8", "sqrt5", "sqrt4", "rotated")},
    **{name: partial(getattr(C, name), stochastic=True) for name in ("int8", "int4", "ternary")},
    "randk": partial(C.randk, 0.5),
}
GRADS = [{"w": torch.randn(24, 32, generator=torch.Generator().manual_seed(rank))} for rank in range(2)]


def build(name, **seed):
    stage = pc.low_rank(2, **seed) if name == "low_rank" else pc.compress(CODECS[name](**seed))
    return pc.chain(stage, pc.all_gather_avg())


@pytest.mark.parametrize("name", [*CODECS, "low_rank"])
def test_each_seed_has_its_own_result_and_survives_pickle_and_repr(name):
    pipelines = [build(name, seed=seed) for seed in (0, 1, 2, 1 + 2**64)]
    results = [pc.simulate(each, GRADS).trees[0]["w"] for each in pipelines]
    assert len(torch.stack(results).unique(dim=0)) == 4
    assert pipelines[0] == build(name)
    assert b"seed" not in pickle.dumps(pipelines[0])
    for copy in (pickle.loads(pickle.dumps(pipelines[1])), pc.parse(repr(pipelines[1]))):
        assert torch.equal(pc.simulate(copy, GRADS).trees[1]["w"], results[1])


@pytest.mark.parametrize("name", ["sqrt8", "sqrt5", "sqrt4"])
def test_the_mean_over_the_seeds_of_a_dither_is_the_input_and_the_kernel_agrees(name):
    x, decoded = GRADS[0]["w"].flatten(), []
    for seed in range(64):
        codec = CODECS[name](seed=seed)
        packet = codec.encode(x, KEY)
        with mock.patch.dict(os.environ, PTCOLLECT_KERNELS="0"):
            assert torch.equal(packet, codec.encode(x, KEY))
        decoded.append(codec.decode(packet, len(x), x.dtype))
    assert (torch.stack(decoded).mean(0) - x).norm() < 0.3 * (decoded[0] - x).norm()


def test_a_seeded_rotation_is_undone():
    mean = pc.simulate(pc.chain(pc.compress(C.rotated("fp16", seed=5)), pc.all_gather_avg()), GRADS).trees[0]
    torch.testing.assert_close(mean["w"], (GRADS[0]["w"] + GRADS[1]["w"]) / 2, rtol=0, atol=5e-3)


@on_ranks(2)
def test_ranks_with_different_seeds_raise(rank, n):
    for name in (*CODECS, "low_rank"):
        pipeline = build(name, seed=1 + rank)
        with pytest.raises(pc.TreeMismatchError, match=r"(?s)seed=1.*seed=2"):
            pipeline.update(GRADS[rank], pipeline.init(GRADS[rank]))


def test_a_seed_is_an_integer():
    with pytest.raises(TypeError, match=r"sqrt8\(seed=...\): expected an integer or None, got a float"):
        C.sqrt8(seed=0.5)


def test_a_secret_seed_is_not_cut_to_the_32_bits_of_manual_seed():
    generator = KEY.generator(CPU, seed=2**127 + 1)
    guess = torch.Generator().manual_seed(generator.initial_seed())
    noise = torch.randn(10_000, generator=generator)
    assert abs(noise @ torch.randn(10_000, generator=guess)) < 500
    assert abs(noise.mean()) < 0.05
    assert abs(noise.std() - 1) < 0.05
    assert torch.equal(noise, torch.randn(10_000, generator=KEY.generator(CPU, seed=2**127 + 1)))


@pc.transform(consensus=True, leafwise=True)
async def add_noise(tree, reduce, step, *, seed):
    noisy = {}
    for path, g in tree.items():
        generator = C.Key(step, path, 0, 0).generator(g.device, seed=seed)
        noisy[path] = g + torch.randn(g.shape, generator=generator, device=g.device)
    return await reduce(noisy)


def test_a_stage_that_draws_from_a_key_can_be_planned_and_batched():
    pipeline = pc.chain(add_noise(seed=9), pc.average())
    assert pc.plan(pipeline, {"w": torch.ones(1000)}, world=2, link=pc.Link("1gbit")).bytes[0] == 4000
    stacked = torch.stack([each["w"] for each in GRADS])
    means = pc.vmap(lambda w: pipeline.update({"w": w}, {"step": 0})[0]["w"])(stacked)
    noise = torch.randn(24, 32, generator=C.Key(0, "w", 0, 0).generator(CPU, seed=9))
    torch.testing.assert_close(means[1], stacked.mean(0) + noise)
