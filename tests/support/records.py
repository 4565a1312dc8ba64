"""The record that `.ci/run` keeps of its tests, to list the slowest ones and to leave out those that have passed.

``pytest --record=FILE`` appends a line for each test: seconds, outcome and id, separated by tabs.
"""

from collections import Counter

from tests.support import selection


def list_lines(reports):
    """Return the lines of the record for pytest's `reports`. A test has passed only if all its phases have."""
    phases = [report for report in reports if getattr(report, "when", None) in ("setup", "call", "teardown")]
    seconds = Counter()
    for report in phases:
        seconds[report.nodeid] += report.duration
    outcomes = {report.nodeid: "passed" for report in phases if report.when == "call"}
    outcomes |= {report.nodeid: report.outcome for report in phases if not report.passed}
    return [f"{seconds[nodeid]:.2f}\t{outcome}\t{nodeid}\n" for nodeid, outcome in outcomes.items()]


def append_reports(path, reports):
    with path.open("a", encoding="utf-8") as record:
        record.writelines(list_lines(reports))


def find_repeated(items, path):
    """Return the collected pytest `items` that need not run again, because they have passed in the record at `path`.

    The record is of another release of torch, so the tests that depend most on the release do run again.
    """
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    passed = {nodeid for _, outcome, nodeid in (line.split("\t") for line in lines) if outcome == "passed"}
    return {item for item in items if item.nodeid in passed} - set(selection.select_tests(items, selection.OLDEST, {}))
