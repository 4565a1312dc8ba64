"""The parts of benchmarks that choose what is reported, or that use the package's internals."""

import math
import re

import pytest
import torch

import ptcollect as pc
from benchmarks.convergence.finetune_race import BASELINES, CONTENDERS, LINKS, name_run, search_rate, select_finalists
from benchmarks.pages import distance
from benchmarks.sync import long_links, plan_accuracy, two_sites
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


@on_ranks(2)
def test_long_links_tabulates_the_calls_that_it_times(rank, n):
    results = {"latency": long_links.measure_latency(2, small=True), "loss": long_links.measure_loss(2, small=True)}
    assert [len(samples) for result in results.values() for samples in result["seconds"].values()] == [2] * 5
    text = distance.format_results(results)
    assert re.search(r"`all_reduce` of 1 KiB +\| +[\d.]+ \| +1\.00 \|", text)
    assert "`dense` of 0.4 MB" in text


def test_the_table_of_two_sites_estimates_the_distance_between_updates():
    update, noise = torch.randn(2, 10_000, generator=torch.Generator().manual_seed(1))
    run = {"seconds": [1.0], "initial_loss": 2.0, "loss": 1.0, "sites_agree": True}
    results = {
        f"distilgpt2, {name}": {**run, "projections": two_sites.project_update(update + scale * noise)}
        for name, scale in (("torchft", 0.0), ("int8", 0.02))
    }
    distances = [float(row.split("|")[-2]) for row in distance.format_sites(results).splitlines()[2:]]
    assert distances == [0, 0.02]
    assert list(distance.SITE_CONTENDERS) == list(two_sites.CONTENDERS)
