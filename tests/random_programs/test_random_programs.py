"""Run the random programs of fixed seeds."""

import pytest

from tests.random_programs.runner import find_failure, list_names
from tests.support.releases import needs_fsdp2

pytestmark = pytest.mark.parametrize("seed", range(14))


def run_seed(kind, seed):
    for name in list_names(kind, seed):
        if failure := find_failure(name):
            pytest.fail(failure, pytrace=False)


def test_simulated_programs_match_the_oracle(seed):
    run_seed("simulated", seed)


def test_programs_on_real_ranks_match_the_oracle_and_the_simulator(seed):
    run_seed("real", seed)


@needs_fsdp2
def test_hsdp_programs_match_the_oracle(seed):
    run_seed("hsdp", seed)


def test_local_steps_match_the_oracle_and_resume_exactly(seed):
    run_seed("local_steps", seed)
