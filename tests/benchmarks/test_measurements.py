"""The parts of benchmarks that choose what is reported, or that use the package's internals."""

import math

import pytest

import ptcollect as pc
from benchmarks.convergence.finetune_race import BASELINES, CONTENDERS, LINKS, name_run, search_rate, select_finalists
from benchmarks.sync import plan_accuracy
from tests.support.ranks import on_ranks


@pytest.mark.parametrize(("best", "trials"), [(1.0, 3), (0.25, 6), (4.0, 7)])
def test_the_rate_search_ends_between_two_worse_rates(best, trials):
    rates = [rate for _, rate in search_rate(lambda rate: math.log(rate / best) ** 2, 1.0)]
    assert min(rates) < rates[0] == best < max(rates)
    assert len(rates) == trials


def test_a_contender_that_was_stopped_early_is_no_finalist():
    results = {name_run(name, link, 0): {"reached": False, "seconds": 1} for name in CONTENDERS for link in LINKS}
    for name, seconds in {"fp16 hook": 9, "DiLoCo, int4": 5, "DiLoCo, int2": 4}.items():
        results[name_run(name, "1gbit", 0)] = {"reached": True, "seconds": seconds}
    assert select_finalists(results)[len(BASELINES) :] == [("fp16 hook", "1gbit"), ("DiLoCo, int2", "1gbit")]


@on_ranks(2)
def test_plan_uses_the_codec_speeds_that_its_benchmark_measures(rank, n):
    speed = plan_accuracy.measure_codecs(1 - rank, 1 - rank, load=8)
    for pipeline in plan_accuracy.FLAT.values():
        free, timed = (pc.plan(pipeline, "100K", world=n, link=pc.Link("1gbit"), codec_speed=x) for x in (None, speed))
        assert timed.seconds > free.seconds
