"""Leaves slow cases out of ``pytest --ci`` and `.ci/run`. `make test-all` runs every case.

slow_cases.json lists what is left out, by the name of the function under tests/:

    "adapters/test_hsdp.py::test_name": ["2-bf16", "4-int8"],
    "transforms/test_low_rank.py::test_long_training": "all"

"all" also works for a file. Every other case runs, so a new one needs no entry. pytest's summary names the listed
ids that no longer exist.

A list must keep a case. Nothing is sent at world size 1, so it must also keep a larger size if the function has one.
Otherwise the function's first case fails. The check is part of the collection, so that it sees the real parameters.

The stand-in GPUs have their own section, because tests/gpu has other cases and costs there.
"""

import json
from pathlib import Path

import pytest

from tests.support.quick import group_by_function

SECTIONS = json.loads(Path(__file__).with_suffix(".json").read_text(encoding="utf-8"))
NEVER_THINNED = (
    # The programs that once failed, the pages' code, and the stored formats.
    "adapters/test_lifecycles.py::test_example_program_matches_the_reference",
    "docs/test_code_blocks.py",
    "docs/test_pasted_programs.py::test_the_code_of_a_guide_leaves_equal_parameters_on_all_ranks",
    "docs/test_shell_blocks.py",
    "foundation/state/test_formats.py",
    "foundation/state/test_run_formats.py",
    "foundation/state/test_sharded_formats.py",
    "foundation/state/test_slices.py::test_diloco_with_shard_is_sliced_and_loads_the_whole_state_that_0_7_saved",
    "foundation/state/test_slices.py::test_resuming_is_bitwise_exact",
    "foundation/state/test_slices.py::test_sliced_diloco_state_loads_from_every_checkpoint_format",
    # The bounds on counts of calls.
    "adapters/test_existing_jobs.py::test_other_all_reduces_do_not_warn_and_are_examined_at_most_once",
    (
        "adapters/test_fsdp_nodes.py::"
        "test_compressed_weights_need_one_all_gather_per_fsdp_unit_and_give_equal_outputs_on_all_ranks"
    ),
    "adapters/test_guard_quiet.py::test_local_steps_send_nothing",
    "adapters/test_hsdp_overlap.py::test_replica_equality_check_hashes_each_weight_at_most_once",
    "adapters/test_work_per_parameter.py",
    "engine/simulation/test_clusters.py::test_on_nccl_the_launches_and_the_host_time_do_not_grow_with_the_nodes",
    "laws/test_cost_guard.py",
)
"""The tests that may have no entry, because each of their cases guards something else."""
STALE = "stale id in slow_cases.json"
"""The name of a user property, which carries such an id from an xdist worker to the summary."""
WORLD_SIZE_NAMES = ("n", "world", "ranks")
"""The parameters in which tests take their world size. `on_ranks` uses the first."""
REJECTION = pytest.StashKey[str]()
"""The message with which a case fails because its entry leaves out too much."""


def read_world_size(case):
    """Return the world size among the parameters of a collected `case`, or None if it has none."""
    parameters = case.callspec.params if hasattr(case, "callspec") else {}
    return next((parameters[name] for name in WORLD_SIZE_NAMES if type(parameters.get(name)) is int), None)


def find_objection(cases, kept):
    """Return why the `kept` cases cannot stand for all `cases` of a function, or "" if they can."""
    if not kept:
        return 'slow_cases.json lists every case; keep one, or write "all"'
    larger = [case for case in cases if (read_world_size(case) or 0) > 1]
    if larger and {read_world_size(case) for case in kept} == {1}:
        return f"slow_cases.json keeps only world size 1, where nothing is sent; keep a case such as {larger[0].name}"
    return ""


def thin_cases(items, entries):
    """Return the collected pytest `items` without the cases that `entries` list, in their order."""
    selected = set()
    for name, cases in group_by_function(items).items():
        function = name.removeprefix("tests/")
        entry = entries.get(function, [])
        if "all" in (entry, entries.get(function.partition("::")[0])):
            continue
        listed = {f"{name}[{case}]" for case in entry}
        kept = [case for case in cases if case.nodeid not in listed]
        if objection := find_objection(cases, kept):
            kept = kept or cases[:1]
            kept[0].stash[REJECTION] = objection
        stale = listed - {case.nodeid for case in cases}
        kept[0].user_properties += [(STALE, nodeid) for nodeid in sorted(stale)]
        selected.update(kept)
    return [item for item in items if item in selected]


def carries_finding(case):
    """Return whether `thin_cases` has chosen this collected `case` to report a fault of its entry."""
    return REJECTION in case.stash or any(key == STALE for key, _ in case.user_properties)


def list_stale_ids(reports):
    """Return the ids that slow_cases.json lists and that no test has, given pytest's `reports`."""
    properties = [each for report in reports for each in getattr(report, "user_properties", ())]
    return sorted({nodeid for key, nodeid in properties if key == STALE})
