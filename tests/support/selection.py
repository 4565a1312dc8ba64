"""Chooses the cases of ``pytest --quick``, ``--ci`` and ``--oldest`` by the seconds in seconds.json.

A function is left out if one case exceeds the selection's limit. Any other runs as many cases as fit into its
allowance, which grows with the square root of their number. A function without an entry runs all its cases.
"""

import math
from collections import defaultdict
from typing import NamedTuple

from tests.support import required
from tests.support.seconds import list_functions

WORLD_SIZE_NAMES = ("n", "world", "ranks")
"""The parameters in which tests take their world size. `on_ranks` uses the first."""
EXTRA_SECONDS = 60.0
"""What a session of CI spends on further cases of the folders that the last commits have changed."""


class Selection(NamedTuple):
    """The `limit` on the seconds of a case, the `allowance` of a function with one case, and the `required` tests."""

    limit: float
    allowance: float
    required: dict
    runs_new_tests: bool = True
    runs_shared_work: bool = True
    required_marker: str = ""
    """A function with this marker runs at least one case."""


QUICK = Selection(0.25, 0.04, required.IN_MAKE_TEST, runs_shared_work=False)
CI = Selection(3.0, 0.4, required.IN_CI, required_marker="emulation")
CI_ON_STANDINS = Selection(8.0, 2.0, required.ON_STANDINS)
"""Nearly every case there starts CUDA on several ranks, and no cheaper test finds a race between streams."""
OLDEST = Selection(0.0, 0.0, required.ON_OLDEST_TORCH, runs_new_tests=False)


def name_function(item):
    """Return the name under which the table has the function of the collected pytest `item`."""
    name = item.nodeid.removeprefix("tests/").partition("[")[0]
    marker = item.get_closest_marker("counts_as")
    return f"{name}[{marker.args[0]}]" if marker else name


def group_by_function(items):
    """Return the collected pytest `items` by `name_function`."""
    by_function = defaultdict(list)
    for item in items:
        by_function[name_function(item)].append(item)
    return by_function


def read_world_size(case):
    """Return the world size among the parameters of a collected `case`, or None if it has none."""
    parameters = case.callspec.params if hasattr(case, "callspec") else {}
    return next((parameters[name] for name in WORLD_SIZE_NAMES if type(parameters.get(name)) is int), None)


def spread_cases(cases):
    """Order `cases` so that the first few are evenly spaced: the middle one, then the quarters, then the eighths.

    Those of world size 1 come last, because they send nothing.
    """
    fractions = (int(f"{number:016b}"[::-1], 2) / 2**16 for number in range(1, 4 * len(cases)))
    indices = dict.fromkeys(int(fraction * len(cases)) for fraction in fractions)
    return sorted((cases[index] for index in indices), key=lambda case: read_world_size(case) == 1)


def shares_work(case):
    """Return whether a collected `case` uses a fixture of its whole file. The table charges only its first user."""
    fixtures = [definitions[-1] for definitions in case._fixtureinfo.name2fixturedefs.values()]
    return any(each.scope == "module" and each.func.__module__ != "tests.conftest" for each in fixtures)


def count_required(name, selection):
    """Return how many cases of the function `name` the `selection` requires."""
    prefixes = {entry: (f"{entry}/", f"{entry}::", f"{entry}[") for entry in selection.required}
    entries = [entry for entry in selection.required if name == entry or name.startswith(prefixes[entry])]
    return max((selection.required[entry] for entry in entries), default=0)


def count_cases(name, total, selection, table):
    """Return how many of the `total` cases of the function `name` run."""
    if name.startswith("ptcollect/"):  # a doctest
        return total
    least = count_required(name, selection)
    if name not in table:
        return total if selection.runs_new_tests else least
    if table[name] > selection.limit:
        return least
    return max(least, 1, int(selection.allowance * math.sqrt(total) / table[name]))


def needs_file(file, selection, table):
    """Return whether a test of the `file` under tests/ may run. Importing the others would take seconds."""
    return any(count_cases(f"{file}::{name}", 1, selection, table) for name in list_functions(file))


def select_tests(items, selection, table, changed=()):
    """Return those of the collected pytest `items` that `selection` runs, in their order.

    The files and folders under tests/ in `changed` get further cases.
    """
    selected, left_out = set(), {}
    for name, cases in group_by_function(items).items():
        cases = spread_cases(cases)
        count = count_cases(name, len(cases), selection, table)
        if name in table and not selection.runs_shared_work and shares_work(cases[0]):
            count = count_required(name, selection)
        if cases[0].get_closest_marker(selection.required_marker):
            count = max(count, 1)
        selected.update(cases[:count])
        left_out[name] = list(enumerate(cases))[count:]
    selected.update(select_extra_cases(left_out, table, changed))
    return [item for item in items if item in selected]


def select_extra_cases(left_out, table, changed):
    """Yield cases of `changed` for `EXTRA_SECONDS`, given the position and the item of each function's `left_out` ones.

    A changed file comes before a changed folder, a function's first case before its second, and a cheap one first.
    """
    candidates, folders = [], tuple(f"{each}/" for each in changed)
    for name, cases in left_out.items():
        file = name.partition("::")[0]
        if file in changed or file.startswith(folders):
            candidates += [(file not in changed, position, table[name], name, case) for position, case in cases]
    seconds_left = EXTRA_SECONDS
    for _, _, seconds, _, case in sorted(candidates):
        if seconds <= seconds_left:
            seconds_left -= seconds
            yield case
