"""Thins the cases of slow test functions for ``pytest --ci`` and `.ci/run`. `make test-all` runs every case.

slow_cases.json has an entry for each thinned function, under tests/:

    "adapters/test_hsdp.py::test_name": {"run": ["4-bf16"], "of": 6}

CI runs the cases with the ids in "run". The entry holds only while the function has these ids, and as many cases as
"of" says. Otherwise all its cases run, so that no new case is left out by accident. A function without an entry runs
whole.

The stand-in GPUs have their own section, because tests/gpu has other cases and costs there.
"""

import json
from pathlib import Path

from tests.support.quick import group_by_function

SECTIONS = json.loads(Path(__file__).with_suffix(".json").read_text(encoding="utf-8"))
NEVER_THINNED = (
    "adapters/test_lifecycles.py::test_example_program_matches_the_reference",
    "foundation/state/test_formats.py",
    "foundation/state/test_run_formats.py",
    "foundation/state/test_sharded_formats.py",
    "foundation/state/test_slices.py::test_sliced_diloco_state_loads_from_every_checkpoint_format",
)
"""The fixtures of stored formats, and the programs that once failed. Each case guards something else."""
OUTDATED = "outdated entry of slow_cases.json"
"""The name of a user property, which carries such an entry from an xdist worker to the summary."""


def thin_cases(items, entries):
    """Return the collected pytest `items` without the cases that `entries` leave out, in their order."""
    dropped = set()
    for name, cases in group_by_function(items).items():
        entry = entries.get(name.removeprefix("tests/"))
        if entry is None:
            continue
        chosen = {f"{name}[{case}]" for case in entry["run"]}
        collected = {case.nodeid for case in cases}
        if len(cases) == entry["of"] and chosen <= collected:
            dropped |= collected - chosen
        else:
            cases[0].user_properties.append((OUTDATED, name))
    return [item for item in items if item.nodeid not in dropped]


def list_outdated_entries(reports):
    """Return the functions that ran whole because their cases have changed, given pytest's test `reports`."""
    properties = [each for report in reports for each in getattr(report, "user_properties", ())]
    return sorted({name for key, name in properties if key == OUTDATED})
