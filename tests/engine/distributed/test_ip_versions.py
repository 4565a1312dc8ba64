"""The choice of gloo's IP version from what the ranks publish; test_addresses.py runs it on networks."""

import itertools

import pytest

from ptcollect.engine.distributed.addresses import choose_ip_version

OFFERS = [4], [6], [4, 6], [6, 4]


@pytest.mark.parametrize(
    ("offers", "expected"),
    [
        ([[6, 4], [6, 4]], 6),
        ([[4, 6], [6, 4], [6, 4]], 4),
        ([[4], [6, 4]], 4),
        ([[], [6, 4]], 6),
        ([[4, 6], [4, 6], [6]], 6),
        ([[4], [4, 6], [6]], None),
    ],
)
def test_a_common_preference_wins_then_ipv4_then_ipv6(offers, expected):
    assert choose_ip_version(offers) == expected


@pytest.mark.parametrize("n", [1, 2, 3, 4])
def test_all_ranks_have_the_chosen_version_whatever_their_order(n):
    for offers in itertools.combinations_with_replacement(OFFERS, n):
        (version,) = {choose_ip_version(order) for order in itertools.permutations(offers)}
        usable = [each for each in (4, 6) if all(each in offer for offer in offers)]
        assert version in (usable or [None])
