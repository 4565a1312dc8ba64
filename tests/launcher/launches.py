"""Starts commands under the launcher, and reads what `tests.launcher.jobs` has saved."""

import json
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any, NamedTuple

import torch

from ptcollect.launcher.startup.sitecustomize import COMPARE_VARIABLE, PIPELINE_VARIABLE
from tests.support import scripts
from tests.support.platforms import LOOPBACK

# Other libraries' warnings are not the subject. ptcollect's appear in the ranks' stderr.
ENVIRONMENT = {"GLOO_SOCKET_IFNAME": LOOPBACK, "OMP_NUM_THREADS": "1", "PYTHONWARNINGS": ""}


def under_launcher(*options):
    """Return the arguments of Python that start a second Python under the launcher."""
    return "-m", "ptcollect", "run", *options, "--", sys.executable


def list_lines(output):
    """Return the launcher's lines in `output`."""
    return [line.partition("ptcollect: ")[2] for line in output.splitlines() if "ptcollect: " in line]


class Outcome(NamedTuple):
    """What the two ranks of a job have returned and printed."""

    results: list[Any]
    outputs: list[str]

    @property
    def lines(self):
        assert not list_lines(self.outputs[1]), "only the first rank prints"
        assert "RuntimeWarning" not in "".join(self.outputs)
        return list_lines(self.outputs[0])


def launch_with(pipeline, *, compares):
    """Return the variables that the command sets."""
    return {PIPELINE_VARIABLE: pipeline, COMPARE_VARIABLE: str(int(compares))}


def run_jobs(folder, pairs, *, prefix=(), start="fork"):
    """Run the jobs of all `pairs`, and return their outcomes by the pair's label and the job's name."""
    output = scripts.run(*prefix, "-m", "tests.launcher.jobs", folder, start, json.dumps(pairs), **ENVIRONMENT)
    assert not list_lines(output)
    outcomes = defaultdict(dict)
    for pair in pairs:
        for name in pair.names:
            stems = [f"{folder / pair.label}-{name}{rank}" for rank in range(2)]
            results = [torch.load(f"{stem}.pt") for stem in stems]
            outcomes[pair.label][name] = Outcome(results, [Path(f"{stem}.txt").read_text() for stem in stems])
    return dict(outcomes)


def assert_same_weights(outcome, expected):
    for result, expected_result in zip(outcome.results, expected.results, strict=True):
        assert isinstance(result, torch.Tensor), result
        assert isinstance(expected_result, torch.Tensor), expected_result
        assert torch.equal(result, expected_result)
