"""`check_pipeline` names the mistakes that a codec or a reducer from the guide can make, and passes right ones."""

import pytest
import torch

import ptcollect as pc
from ptcollect.testing import check_pipeline
from tests.support import unusual_codecs
from tests.support.copied_stages import QUANTIZERS, copy_stage, declared_e5m2
from tests.support.unusual_codecs import by_largest, derive, divide_rows, min_max, sparse_ternary, unguarded_terngrad


def check(codec, *front):
    check_pipeline(pc.chain(*front, pc.bucketize(), pc.compress(codec), pc.average()), steps=1)


def vary(sharing="block", **members):
    return derive(by_largest, scale_shared_by=sharing, **members)()


RIGHT_BLOCKS = ("by_largest", "qsgd", "unsigned", "by_table", "by_threshold", "one_bit", "half_scales", "mu_law")
RIGHT_CODECS = (
    *(derive(getattr(unusual_codecs, name), scale_shared_by="block")() for name in (*RIGHT_BLOCKS, "min_max")),
    derive(sparse_ternary, scale_shared_by=None)(),
    derive(unusual_codecs.per_tensor, scale_shared_by="leaf")(),
    declared_e5m2(),
)


@pytest.mark.parametrize("codec", RIGHT_CODECS, ids=repr)
def test_a_right_custom_codec_passes_without_a_warning(codec):
    check(codec, pc.error_feedback())


@pytest.mark.parametrize("name", pc.Codec.known)
def test_a_built_in_codec_and_its_copy_pass_without_a_warning(name):
    options = {"ratio": 0.25} if name in ("topk", "randk") else {}
    check(getattr(pc.codecs, name)(**options))
    if name in QUANTIZERS:
        check(copy_stage(name)())


def quantise_with_a_rounded_scale(self, rows):
    scale = self.rounded(rows.abs().amax(1) / self.levels)
    return scale, divide_rows(rows, scale).round()


def quantise_by_the_mean(self, rows):
    scale = rows.abs().mean(1) / 16
    return scale, divide_rows(rows, scale).round()


WRAPPING = {
    "narrow scales": {"scale_dtype": torch.float8_e5m2, "quantised": quantise_with_a_rounded_scale},
    "small gradients": {"scale_dtype": torch.float16, "quantised": quantise_with_a_rounded_scale},
    "one level too many": {"bits": 4, "levels": 8, "quantised": quantise_with_a_rounded_scale},
    "signs in one bit": {"bits": 1, "levels": 1, "quantised": lambda self, rows: (rows.abs().mean(1), rows.sign())},
    "an outlier": {"quantised": quantise_by_the_mean},
    "a table": {"bits": 7, "numbers": lambda self, codes: codes.float()},
}


@pytest.mark.parametrize("mistake", WRAPPING)
def test_codes_that_wrap_around_are_named(mistake):
    with pytest.warns(RuntimeWarning, match=r"by_largest\(\) gives codes from .* wrap around.*clamp the codes"):
        check(vary(None, **WRAPPING[mistake]))


def test_scales_of_the_wrong_shape_are_named():
    def quantised(self, rows):
        scale = rows.abs().amax(1, keepdim=True) / 127
        return scale, (rows / scale.clamp(min=1e-37)).round()

    with pytest.raises(AssertionError, match=r"by_largest\(\) returns scales of shape \(64, 1\).*without keepdim"):
        check(vary(quantised=quantised))


def test_a_quantised_that_works_in_place_is_named():
    def quantised(self, rows):
        scale = rows.abs().amax(1) / 127
        return scale, rows.div_(scale.clamp(min=1e-37).unsqueeze(1)).round_()

    text = r"by_largest\(\) changes its input in place.*new tensor in `quantised`"
    with pytest.raises(AssertionError, match=text):
        check(vary(quantised=quantised), pc.error_feedback())
    with pytest.warns(RuntimeWarning, match=text):
        check(vary(quantised=quantised))
    check(pc.codecs.rotated(vary(quantised=quantised)), pc.error_feedback())  # it gets a temporary tensor


def test_signed_codes_may_be_given_in_twos_complement():
    def quantised(self, rows):
        scale = rows.abs().amax(1) / 7
        return scale, divide_rows(rows, scale).round().nan_to_num().long() & 15

    check(vary(bits=4, levels=7, quantised=quantised))


def encode_whole_blocks(self, x, key):
    return min_max.encode(self, x.view(-1, self.block).flatten(), key)


def quantise_by_the_sample_deviation(self, rows):
    return by_largest.quantised(self, rows + 0 * rows.var(1, correction=0, keepdim=True) / (rows.shape[1] - 1))


@pytest.mark.parametrize(
    ("codec", "reason"),
    [
        (derive(min_max, scale_shared_by="block", encode=encode_whole_blocks)(), "RuntimeError"),
        (
            derive(min_max, scale_shared_by="block", wire_bytes=lambda self, n: n + 8 * (n // 16))(),
            "wire_bytes returns",
        ),
        (vary(quantised=quantise_by_the_sample_deviation), "NaN"),
    ],
    ids=["raises", "size", "one element"],
)
def test_a_failure_on_a_short_last_block_is_named(codec, reason):
    with pytest.raises(
        RuntimeWarning, match=rf"{codec.name}\(\) fails on \d+ elements \(.*{reason}.*accept any length"
    ):
        check(codec)  # warnings are errors


def test_a_failure_on_an_empty_part_is_named():
    def hop(self, hop, key):
        hop.x.read().max()
        return by_largest.hop(self, hop, key)

    with pytest.raises(RuntimeWarning, match=r"by_largest\(\) fails on an empty part.*accept 0 elements"):
        check(vary(hop=hop))


@pytest.mark.parametrize(
    ("kind", "harm"), [(sparse_ternary, "block of equal values"), (unguarded_terngrad, "block of zeros")]
)
def test_a_declaration_of_padding_that_harms_the_codec_is_named(kind, harm):
    with pytest.raises(AssertionError, match=rf"{kind.__name__}\(\) declares.*{harm}.*scale_shared_by = None"):
        check(derive(kind, scale_shared_by="block")())


def build_halving(*, passes_offsets, **declarations):
    @pc.reducer(**declarations)
    async def by_halves(x, comm):
        if comm.size != 4:
            raise ValueError("expected 4 ranks")
        peers, means = [rank for rank in range(4) if rank != comm.rank], []
        for start, half in zip((0, (len(x) + 1) // 2), x.tensor_split(2), strict=True):
            own = comm.encode(half, at=start * passes_offsets)
            packets = await comm.exchange(send=dict.fromkeys(peers, own), recv=dict.fromkeys(peers, len(half)))
            means.append(sum(comm.decode(packets.get(rank, own)) / 4 for rank in range(4)))
        return torch.cat(means)

    return pc.chain(pc.error_feedback(), pc.compress("int4"), by_halves())


def test_missing_offsets_are_named_before_another_world_size_is_tried():
    with pytest.raises(AssertionError, match=r"conservation on 4 ranks.*comm.encode\(at=, scale=\)"):
        check_pipeline(build_halving(passes_offsets=False), ranks=4)


def test_an_error_at_another_world_size_says_how_to_declare_the_sizes():
    def needs_four(options, size):
        if size not in (None, 4):
            raise ValueError("expected 4 ranks")

    with pytest.raises(ValueError, match="expected 4 ranks") as caught:
        check_pipeline(build_halving(passes_offsets=True), ranks=4)
    assert "checkpoint of 4 ranks on 5" in caught.value.__notes__[-1]
    assert "check=" in caught.value.__notes__[-1]
    check_pipeline(build_halving(passes_offsets=True, check=needs_four), ranks=4)
