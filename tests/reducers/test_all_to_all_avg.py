"""`all_to_all_avg`. What holds for every mean is tested in tests/laws."""

import ptcollect as pc
from tests.laws.runs import SIZES, WIRES, simulated


@WIRES
@SIZES
def test_law_8_all_to_all_bytes(codec, dtype, width, numel, n):
    sent = simulated(pc.all_to_all_avg(), codec, numel, n, dtype)
    assert sum(sent.bytes) == 2 * (n - 1) * numel * width
    assert sent.rounds == [2] * n
    if numel % n == 0:
        assert sent.bytes == [2 * (n - 1) * numel // n * width] * n
        assert sent.messages == [2 * (n - 1)] * n
