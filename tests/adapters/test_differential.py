"""Random training programs give the gradients of plain DDP under every adapter.

``PTCOLLECT_PROGRAMS=5000 pytest tests/adapters/test_differential.py`` runs more of them.
"""

import os

import pytest

from tests.support import ranks
from tests.support.programs import draw_programs, find_differences

COUNT = int(os.environ.get("PTCOLLECT_PROGRAMS", "12"))
BATCH = 100


def compare_all(rank, n, programs):
    failures = []
    for program in programs:
        try:
            failures += [f"{difference}\n{program}" for difference in find_differences(program, rank)[:1]]
        except Exception as error:
            raise AssertionError(program) from error
    return failures


@pytest.mark.parametrize("batch", range(-(-COUNT // BATCH)))
def test_random_training_programs_match_plain_ddp_gradients(batch):
    n = 3 if batch % 25 == 1 else 2
    programs = draw_programs(min(BATCH, COUNT - batch * BATCH), n, batch)
    failures = [failure for found in ranks.run(n, compare_all, {"programs": programs}) for failure in found]
    assert not failures, f"{len(failures)} failures; the shortest: {min(failures, key=len)}"
