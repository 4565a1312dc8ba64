"""Test the traffic of `ring_reduce`. Properties common to all averaging reducers are tested in tests/laws."""

import ptcollect as pc
from tests.laws.runs import SIZES, WIRES, simulate_on_ones


@WIRES
@SIZES
def test_law_8_ring_byte_counts_match_the_formula(codec, dtype, width, numel, n):
    sent = simulate_on_ones(pc.ring_reduce(), codec, numel, n, dtype)
    # Complex numbers are pairs, which a chunk may cut.
    parts = max(n, numel * 2 if dtype.is_complex else numel)  # padded with zeros, because no chunk may be empty
    width = width // 2 if dtype.is_complex else width
    smallest, largest = parts // n, -(-parts // n)
    assert sum(sent.bytes) == 2 * (n - 1) * parts * width
    assert all(2 * (parts - largest) * width <= each <= 2 * (parts - smallest) * width for each in sent.bytes)
    assert sent.rounds == sent.messages == [2 * (n - 1)] * n
    if parts % n == 0:
        assert sent.bytes == [2 * (n - 1) * parts // n * width] * n
