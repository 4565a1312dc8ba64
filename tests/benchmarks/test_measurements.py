"""Tests helper code of the benchmarks, such as the learning rate search and the formatting of result tables.

The tested helpers either select which results are reported, or depend on ptcollect's internals.
"""

import math
import re
from unittest import mock

import pytest
import torch

import ptcollect as pc
from benchmarks.convergence import race_training
from benchmarks.convergence.race import ALONE, CONTENDERS, DDP, search_rate, select_finalists
from benchmarks.pages import distance
from benchmarks.sync import long_links, plan_accuracy, two_sites
from tests.adapters.replicas import assert_equal_on_ranks, flatten
from tests.support.ranks import on_ranks


@pytest.mark.parametrize(("best", "trials"), [(1.0, 3), (0.25, 4), (4.0, 5)])
def test_learning_rate_search_brackets_the_best_rate(best, trials):
    rates = [rate for _, rate in search_rate(lambda rate: math.log(rate / best) ** 2, 1.0)]
    assert min(rates) < rates[0] == best < max(rates)
    assert len(rates) == trials


def test_select_finalists_keeps_the_baselines_and_the_fastest_method_of_each_category():
    fastest = [ALONE, DDP, "torch's fp16 hook", "torch's local SGD, every 20", '`"recipes.diloco(5)"`']
    results = {f"{name} / screen": {"seconds": 1 if name in fastest else 9} for name in CONTENDERS}
    assert select_finalists(results) == fastest


@on_ranks(2, name=[name for name in CONTENDERS if name != ALONE])
def test_race_benchmark_replicas_are_equal_at_evaluation_steps(rank, n, name):
    text, model = torch.arange(256, dtype=torch.uint8).repeat(4), race_training.Transformer(0)
    with mock.patch.object(race_training, "BATCH_SIZE", 1):
        progress = race_training.train(CONTENDERS[name], model, text, 1e-2, 0)
        assert [next(progress), next(progress)] == [0, race_training.INTERVAL]
    assert not torch.equal(flatten(model), flatten(race_training.Transformer(0)))
    assert_equal_on_ranks(model)


@on_ranks(2)
def test_plan_uses_the_codec_speeds_that_its_benchmark_measures(rank, n):
    speed = plan_accuracy.measure_codecs(1 - rank, 1 - rank, load=8)
    for pipeline in plan_accuracy.FLAT.values():
        free, timed = (pc.plan(pipeline, "100K", world=n, link=pc.Link("1gbit"), codec_speed=x) for x in (None, speed))
        assert timed.seconds > free.seconds


@on_ranks(2)
def test_long_links_benchmark_formats_its_timings_as_a_table(rank, n):
    results = {"latency": long_links.measure_latency(2, small=True), "loss": long_links.measure_loss(2, small=True)}
    assert [len(samples) for result in results.values() for samples in result["seconds"].values()] == [2] * 5
    text = distance.format_results(results)
    assert re.search(r"`all_reduce` of 1 KiB +\| +[\d.]+ \| +1\.00 \|", text)
    assert "`dense` of 0.4 MB" in text


def test_two_site_table_reports_the_relative_distance_between_weight_updates():
    update, noise = torch.randn(2, 10_000, generator=torch.Generator().manual_seed(1))
    run = {"seconds": [1.0], "initial_loss": 2.0, "loss": 1.0, "sites_agree": True}
    results = {
        f"distilgpt2, {name}": {**run, "projections": two_sites.project_update(update + scale * noise)}
        for name, scale in (("torchft", 0.0), ("int8", 0.02))
    }
    distances = [float(row.split("|")[-2]) for row in distance.format_sites(results).splitlines()[2:]]
    assert distances == [0, 0.02]
    assert list(distance.SITE_CONTENDERS) == list(two_sites.CONTENDERS)
