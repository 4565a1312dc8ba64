"""Test the traffic of `all_to_all_avg`. Properties common to all averaging reducers are tested in tests/laws."""

import ptcollect as pc
from tests.laws.runs import SIZES, WIRES, simulate_on_ones


@WIRES
@SIZES
def test_law_8_all_to_all_byte_counts_match_the_formula(codec, dtype, width, numel, n):
    sent = simulate_on_ones(pc.all_to_all_avg(), codec, numel, n, dtype)
    assert sum(sent.bytes) == 2 * (n - 1) * numel * width
    assert sent.rounds == [2] * n
    if numel % n == 0:
        assert sent.bytes == [2 * (n - 1) * numel // n * width] * n
        assert sent.messages == [2 * (n - 1)] * n
