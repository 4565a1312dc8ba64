"""Test the messages that a reducer sends under `compress`. The codecs themselves are tested in tests/codecs."""

from dataclasses import dataclass

import pytest
import torch

import ptcollect as pc
from tests.laws.runs import simulate_on_ones
from tests.stages.sample_stages import quarters
from tests.support.checks import all_of


def test_law_8_one_element_of_bf16_is_two_bytes():
    # numpy doubled it in hivemind PR 524.
    assert simulate_on_ones(pc.all_gather_avg(), "bf16", 1, 2, torch.float32).bytes == [2, 2]


def test_custom_codec_payloads_are_sent_in_encoded_form():
    inputs = [torch.tensor([1.0, 2.1, -3.0]), torch.tensor([2.0, 2.1, 1.0])]
    run = pc.simulate(pc.chain(pc.compress(quarters()), pc.all_to_all_avg()), inputs)
    assert run.trees[0].tolist() == run.trees[1].tolist() == [1.5, 2.0, -1.0]
    assert sum(run.bytes) == 2 * 3
    run = pc.simulate(pc.chain(pc.compress(quarters(0.5)), pc.all_gather_avg()), inputs)
    assert run.trees[0].tolist() == run.trees[1].tolist() == [1.5, 2.0, -1.0]
    assert run.bytes == [3, 3]


@dataclass(frozen=True, repr=False)
class too_long(quarters):
    def encode(self, x, key):
        return torch.zeros(x.numel() + 1, dtype=torch.uint8)


@dataclass(frozen=True, repr=False)
class not_bytes(quarters):
    def encode(self, x, key):
        return x


def test_codec_output_of_the_wrong_size_or_dtype_raises():
    for codec, parts in ((too_long(), ["too_long()", "'a'", "declares"]), (not_bytes(), ["not_bytes()", "float32"])):
        with pytest.raises(pc.PipelineError, match=all_of(*parts)):
            pc.simulate(pc.chain(pc.compress(codec), pc.all_gather_avg()), [{"a": torch.ones(3)}] * 2)
