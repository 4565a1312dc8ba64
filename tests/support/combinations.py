"""Pairwise test parametrization: every pair of values of two different options occurs in at least one case."""

import itertools

import pytest


class in_turn(tuple):
    """Marks an option whose values are cycled through the test cases, instead of multiplying their number."""

    __slots__ = ()


def cover_pairs(sizes):
    """Return test cases that cover every pair of values of any two options.

    `sizes` gives the number of values of each option. A case is a tuple with one value index per option.
    """
    rows = list(itertools.product(*map(range, sizes)))
    if len(sizes) < 3:
        return rows
    pairs = {row: set(itertools.combinations(enumerate(row), 2)) for row in rows}
    missing, chosen = set().union(*pairs.values()), []
    while missing:
        chosen.append(max(rows, key=lambda row: len(pairs[row] & missing)))
        missing -= pairs[chosen[-1]]
    return sorted(chosen)


def combine_options(options):
    """Return the test cases for `options`, which maps each option's name to its possible values.

    A case is a list with one ``(index, value)`` pair per option. Every value occurs in at least one case.
    """
    indexed = {name: list(enumerate(values)) for name, values in options.items()}
    turns = [name for name, values in options.items() if isinstance(values, in_turn)]
    paired = [name for name in options if name not in turns]
    rows = cover_pairs([len(indexed[name]) for name in paired])
    combinations = []
    for i in range(max([len(rows), *(len(indexed[name]) for name in turns)])):
        chosen = dict(zip(paired, rows[i % len(rows)], strict=True))
        # Each cycle begins one value later, so that two options of the same length do not move in step.
        chosen |= {name: (i + i // len(indexed[name])) % len(indexed[name]) for name in turns}
        combinations.append([indexed[name][chosen[name]] for name in options])
    return combinations


def by_pairs(**options):
    """Parametrize a single-process test with pairwise combinations of `options`, as `on_ranks` does."""
    cases = [[value for _, value in each] for each in combine_options(options)]
    return pytest.mark.parametrize(tuple(options), cases, ids=lambda value: getattr(value, "__name__", str(value)))
