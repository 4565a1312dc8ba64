"""Tests in which order the scheduler posts and waits for requests, at the exact limits of its rules."""

from typing import NamedTuple
from unittest import mock

import pytest
import torch

from ptcollect.engine.call.order import Order
from ptcollect.engine.call.scheduler import drive
from ptcollect.stages.comm.requests import About, Arrival, Exchange, Fork, Level
from ptcollect.stages.comm.window import MIN_WINDOW, NODE_LIMIT, UPLINK_SHARE

WITHIN, BETWEEN = Level.WITHIN_NODE, Level.BETWEEN_NODES


class Handle(NamedTuple):
    name: str

    def result(self):
        return None


def transfer(name, level=None, *, overlaps_next=False):
    request = Exchange(About(leaf=name, level=level), {}, {}, torch.device("cpu"), {}, control=False)
    request.overlaps_next = overlaps_next
    return request


def missing_gradient(name):
    return Arrival(About(leaf=name), mock.Mock(there=lambda paths: False), [name])


def trace(buckets, size, order=Order.OLDEST_FIRST):
    """Run `buckets`, each a list of requests. Return the events, such as "a" for a post and "-a" for its wait."""
    events = []

    async def run_bucket(requests):
        for request in requests:
            await request

    async def run_all():
        await Fork(About(), list(map(run_bucket, buckets)), [size] * len(buckets))

    def post(request, task):
        events.append(request.about.leaf)
        return Handle(request.about.leaf)

    for handle in drive(run_all(), post, order):
        events.append(f"-{handle.name}")  # noqa: PERF401  (the posts add their events in between)
    return " ".join(events)


@pytest.mark.parametrize(
    ("size", "expected"),
    [
        (4 * MIN_WINDOW, "a b -a c -b d -c -d"),  # two always run
        (MIN_WINDOW // 3 + 1, "a b -a c -b d -c -d"),
        (MIN_WINDOW // 3, "a b c -a d -b -c -d"),
        (MIN_WINDOW // 4, "a b c d -a -b -c -d"),
    ],
)
def test_the_buckets_in_flight_fit_the_window_or_are_two(size, expected):
    assert trace([[transfer(name)] for name in "abcd"], size) == expected


@pytest.mark.parametrize(
    ("level", "size", "expected"),
    [
        (WITHIN, NODE_LIMIT - 1, "a b -a c -b -c"),
        (WITHIN, NODE_LIMIT, "a -a b -b c -c"),
        # One transfer between the nodes never holds back the next bucket, and two do if they reach the limit.
        (BETWEEN, MIN_WINDOW // UPLINK_SHARE // 2 - 1, "a b c -a -b -c"),
        (BETWEEN, MIN_WINDOW // UPLINK_SHARE // 2, "a b -a c -b -c"),
    ],
)
def test_a_bucket_starts_while_its_link_is_below_the_limit(level, size, expected):
    assert trace([[transfer(name, level)] for name in "abc"], size) == expected


@pytest.mark.parametrize(("spare_bytes", "first_wait"), [(1, "-next"), (0, "-a")])
def test_backward_is_waited_for_first_while_the_uplink_is_below_its_limit(spare_bytes, first_wait):
    buckets = [[transfer("a", BETWEEN)], [missing_gradient("next")]]
    assert trace(buckets, MIN_WINDOW // UPLINK_SHARE - spare_bytes).split()[2] == first_wait


@pytest.mark.parametrize(
    ("order", "overlaps_next", "expected"),
    [
        (Order.TRANSFERS_FIRST, True, "a next -next b -a -b"),
        (Order.TRANSFERS_FIRST, False, "a next -a -next b -b"),
        (Order.BY_TAG, True, "a next -a -next b -b"),
    ],
)
def test_only_the_last_transfer_on_a_stream_lets_the_next_bucket_start_first(order, overlaps_next, expected):
    buckets = [[transfer("a", overlaps_next=overlaps_next)], [missing_gradient("next"), transfer("b")]]
    assert trace(buckets, MIN_WINDOW, order) == expected


def test_a_bucket_that_runs_alone_waits_for_the_last_transfer_before_it():
    arrival = missing_gradient("next")
    arrival.runs_alone = True
    buckets = [[transfer("a", overlaps_next=True), transfer("gather")], [arrival, transfer("b")]]
    assert trace(buckets, MIN_WINDOW, Order.TRANSFERS_FIRST) == "a next -a gather -gather -next b -b"
