"""The pytest plugin behind `make test-seconds`, which measures the test functions and renews seconds.json.

A case costs the CPU time of pytest's process and of its descendants, which depends little on the machine's load. A
function is measured only until its cases have cost more than any selection spends on them.
"""

import math
import os
import statistics
import time
from collections import Counter, defaultdict
from contextlib import suppress

import psutil
import pytest

from tests.support.seconds import renew_seconds
from tests.support.selection import group_by_function, name_function, spread_cases

ALLOWANCE = 2.0
"""The seconds after which the further cases of a function are skipped, for each square root of their number."""
SHARE_OF_WAITING = 0.25
"""What a second of waiting costs. It occupies a worker, but no core."""
OWN_SECONDS = "seconds"
"""The user property in which a case can state its cost, if a fixture has done the work of many cases."""
_MEASURED = "measured"


def read_cpu_seconds():
    """Return the CPU time of this process and of all its descendants, including those that have ended."""
    seconds = time.process_time() + os.times().children_user + os.times().children_system
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            seconds += sum(process.cpu_times()[:4])
    return seconds


class Stopwatch:
    """Measures each case in its worker, and renews the `section` of the table in the main process."""

    def __init__(self, section):
        self._section = section
        self._seconds_left = Counter()
        self._measured = defaultdict(list)
        self._start = 0.0, 0.0

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items):
        by_function = group_by_function(items)
        items[:] = [case for cases in by_function.values() for case in spread_cases(cases)]
        self._seconds_left.update({name: ALLOWANCE * math.sqrt(len(cases)) for name, cases in by_function.items()})

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        if self._seconds_left[name_function(item)] < 0:
            pytest.skip("the function has been measured")
        self._start = read_cpu_seconds(), time.monotonic()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item):
        report = yield
        if report.when == "call" and report.passed:
            cpu_seconds, wall_seconds = read_cpu_seconds() - self._start[0], time.monotonic() - self._start[1]
            seconds = dict(item.user_properties).get(OWN_SECONDS, max(cpu_seconds, SHARE_OF_WAITING * wall_seconds))
            self._seconds_left[name_function(item)] -= seconds
            report.user_properties.append((_MEASURED, [name_function(item), seconds]))
        return report

    def pytest_runtest_logreport(self, report):
        if measured := dict(report.user_properties).get(_MEASURED):
            name, seconds = measured
            self._measured[name].append(seconds)

    def pytest_sessionfinish(self, session):
        if not hasattr(session.config, "workerinput"):  # xdist's main process gets the reports of all workers
            renew_seconds(self._section, {name: statistics.mean(each) for name, each in self._measured.items()})
