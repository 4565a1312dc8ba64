"""Starts commands under the launcher, and reads what `tests.launcher.jobs` has saved."""

import sys
from typing import Any, NamedTuple

import torch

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


def run_jobs(folder, names, *, launcher=(), by_hand="off", start="fork"):
    """Run the jobs `names`, with `launcher` as the options of the command if any, and return their outcomes."""
    prefix = under_launcher(*launcher) if launcher else ()
    output = scripts.run(*prefix, "-m", "tests.launcher.jobs", folder, start, by_hand, *names, **ENVIRONMENT)
    assert not list_lines(output)
    outcomes = {}
    for name in names:
        results = [torch.load(folder / f"{name}{rank}.pt") for rank in range(2)]
        outcomes[name] = Outcome(results, [(folder / f"{name}{rank}.txt").read_text() for rank in range(2)])
    return outcomes


def assert_same_weights(outcome, expected):
    for result, expected_result in zip(outcome.results, expected.results, strict=True):
        assert isinstance(result, torch.Tensor), result
        assert isinstance(expected_result, torch.Tensor), expected_result
        assert torch.equal(result, expected_result)
