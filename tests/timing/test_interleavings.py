"""No order of events changes a result, swaps two messages or deadlocks.

`make test` runs one seed, CI four, and `make test-all` ten more.
"""

import pytest

from tests.timing.interleavings import check_program, draw_program

PROGRAMS = 16  # for each seed


@pytest.mark.parametrize("seed", range(14))
def test_random_programs_give_the_bits_of_a_direct_call_in_any_order_of_events(seed):
    for index in range(PROGRAMS):
        program = draw_program(f"{seed}:{index}")
        try:
            check_program(program)
        except Exception as error:
            pytest.fail(f"{error}\n{program}\nTo repeat it: python -m tests.timing --only {program.name}")


def test_on_nccl_no_bucket_overlaps_one_whose_reducer_makes_unequal_requests():
    program = draw_program("100:824")
    assert (program.backend, program.route, program.shard) == ("nccl", "server", "codec outside"), "draw such a program"
    check_program(program)
