"""No order of events changes a result, swaps two messages or deadlocks."""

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


@pytest.mark.parametrize("name", ["40000:1968", "40000:3496"])
def test_widened_leaves_that_are_regrouped_in_only_one_step_match_the_oracle(name):
    program = draw_program(name)
    assert program.missing, "draw a program that repeats a call"
    assert any(dtype.itemsize == 2 for dtype in program.dtypes), "draw a program with 16-bit leaves"
    check_program(program)
