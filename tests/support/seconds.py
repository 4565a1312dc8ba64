"""Reads and renews seconds.json, the table from which `selection.py` chooses the cases.

The table has the mean seconds of a case for each test function, by file. The stand-in GPUs have their own section,
because tests/gpu has other cases and costs there.
"""

import json
import re
import statistics
from pathlib import Path

from tests.support.pages import ROOT

TABLE = Path(__file__).with_suffix(".json")
_LEAST_FOR_SCALE = 50  # functions; among fewer, a real gain would pass for a faster machine
_NOISE = 0.2  # seconds


def read_seconds(section, path=TABLE):
    """Return the seconds of a case for each function in `section`, by a name such as "laws/test_laws.py::test_x"."""
    files = json.loads(path.read_text(encoding="utf-8")).get(section, {})
    return {f"{file}::{name}": seconds for file, functions in files.items() for name, seconds in functions.items()}


def list_functions(file):
    """Return the names of the test functions in the `file` under tests/, without importing it."""
    path = ROOT / "tests" / file
    source = path.read_text(encoding="utf-8") if path.exists() else ""
    return re.findall(r"^ *(?:async )?def (test_\w+)", source, re.MULTILINE)


def find_scale(recorded, measured):
    """Return the factor that converts this machine's seconds into the table's, so that the selections stay the same."""
    common = [name for name in recorded.keys() & measured.keys() if min(recorded[name], measured[name]) >= _NOISE]
    if len(common) < _LEAST_FOR_SCALE:
        return 1.0
    return statistics.median(recorded[name] / measured[name] for name in common)


def renew_seconds(section, measured, path=TABLE):
    """Enter the `measured` seconds into `section`, and drop the functions that no longer exist."""
    recorded = read_seconds(section, path)
    scale = find_scale(recorded, measured)
    recorded |= {name: max(0.01, round(seconds * scale, 2)) for name, seconds in measured.items()}
    files = {}
    for name, seconds in recorded.items():
        file, _, function = name.partition("::")
        files.setdefault(file, {})[function] = seconds
    for file, functions in files.items():
        existing = list_functions(file)
        files[file] = {name: seconds for name, seconds in functions.items() if name.partition("[")[0] in existing}
    table = json.loads(path.read_text(encoding="utf-8"))
    table[section] = {file: functions for file, functions in files.items() if functions}
    path.write_text(json.dumps(table, indent=1, sort_keys=True) + "\n", encoding="utf-8")
