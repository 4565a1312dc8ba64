"""Check that a custom codec handles what the reducers give it. Each check runs the codec alone.

These checks run before the laws, which would show the same faults without naming the codec. A fault that only some
models or pipelines meet is a warning.
"""

from __future__ import annotations

from contextlib import suppress

import torch
from torch import Tensor

from ptcollect.codecs.blocks import BlockCodec
from ptcollect.codecs.codec import Codec
from ptcollect.errors import warn_caller
from ptcollect.kernels.hop import Hop
from ptcollect.kernels.row import Row
from ptcollect.testing.codec_declarations import KEY, draw_values, inherits_sharing, list_custom_parts, round_trip
from ptcollect.testing.trial import Trial
from ptcollect.transforms.compress import list_codecs
from ptcollect.transforms.error_feedback import ErrorFeedback

_LAW = "a correct codec"
_MAX_BLOCK = 1 << 16  # elements; a longer block is checked with rows of this length
_ROWS = 64


def check_codec_contracts(trial: Trial) -> None:
    """Raise an AssertionError or warn if a custom codec would fail on, or silently corrupt, some gradients."""
    for outer in list_codecs(trial.pipeline):
        for codec in list_custom_parts(outer):
            block = getattr(codec, "block", None)
            width = min(block, _MAX_BLOCK) if isinstance(block, int) and block > 0 else 64
            rows = draw_values(trial, _ROWS * width).view(_ROWS, width)
            # A class that overrides `encode` may use `quantised` in another way, or not at all.
            if isinstance(codec, BlockCodec) and type(codec).encode is BlockCodec.encode:
                _check_quantised(trial, codec, rows)
            if _describe_failure(codec, rows[:2].flatten()):
                continue  # it may require other sizes or another device; otherwise the laws report the error
            if codec is outer:  # a built-in wrapper passes a temporary tensor
                _check_input_is_kept(trial, codec, rows[:2].flatten())
            _check_lengths(codec, rows[:2].flatten())
            if codec.scale_shared_by == "block" and not inherits_sharing(codec):
                _check_padding(trial, codec, rows[0])


def _check_quantised(trial: Trial, codec: BlockCodec, rows: Tensor) -> None:
    # Narrow scales fail at some magnitudes, and scales from a mean or a deviation fail beside an outlier.
    rows = rows * torch.logspace(-7, 2, len(rows), dtype=rows.dtype, device=rows.device).unsqueeze(1)
    rows[::2, 0] *= 100
    shape, copy = tuple(rows.shape), rows.clone()
    try:
        scales, codes = codec.drawn(copy, KEY.generator(rows.device)) if codec.draws else codec.quantised(copy)
    except Exception:  # as above, the laws report it
        return
    trial.require(
        scales.squeeze(0).shape in ((), shape[:1]),  # a single scale is broadcast
        _LAW,
        f"{codec!r} returns scales of shape {tuple(scales.shape)} for rows of shape {shape}; return one per row, "
        f"in the shape {shape[:1]}, as amax(1) does without keepdim",
    )
    if codes.shape != shape:
        return
    steps = scales.reshape(-1, 1).to(codec.scale_dtype).cpu().double() * codec.unit
    codes = codes.cpu().double().nan_to_num().trunc() * (steps != 0)  # any code is right under a scale of zero
    if _wraps_around(codec, rows.cpu().double(), steps, codes):
        low, high, half = float(codes.min()), float(codes.max()), 2 ** (codec.bits - 1)
        warn_caller(
            f"{codec!r} gives codes from {low:.0f} to {high:.0f}, but bits = {codec.bits} stores only {-half} to "
            f"{half - 1}, so the others wrap around and decode to wrong values; clamp the codes, and round a narrow "
            "scale up. For unsigned codes, mask them in `numbers`",
            RuntimeWarning,
        )


def _wraps_around(codec: BlockCodec, rows: Tensor, steps: Tensor, codes: Tensor) -> bool:
    """Return whether storing only the lowest bits of `codes` does harm. Some codecs, such as `int8`, rely on it."""
    count = 2**codec.bits
    if type(codec).numbers is not BlockCodec.numbers:  # an override can unwrap any `count` consecutive codes
        return bool((codes.amax(1) - codes.amin(1)).max() >= count)
    stored = (codes + count // 2) % count - count // 2
    return bool(((stored * steps - rows).abs() > (codes * steps - rows).abs()).any())


def _check_input_is_kept(trial: Trial, codec: Codec, x: Tensor) -> None:
    encoded = x.clone()
    codec.encode(encoded, KEY)
    if torch.equal(encoded, x):
        return
    method = "quantised" if type(codec).encode is BlockCodec.encode else "encode"
    complaint = (
        f"{codec!r} changes its input in place, which corrupts the residual of error_feedback, and any gradient that "
        f"is sent without a copy; compute into a new tensor in `{method}`, as with x / scale instead of x.div_(scale)"
    )
    with_feedback = [part for part in trial.pipeline.walk() if isinstance(part.wrapper, ErrorFeedback)]
    has_residual = any(type(other) is type(codec) for part in with_feedback for other in list_codecs(part))
    trial.require(not has_residual, _LAW, complaint)
    warn_caller(complaint, RuntimeWarning)


def _check_lengths(codec: Codec, x: Tensor) -> None:
    if failure := _describe_failure(codec, x[:0]):
        warn_caller(
            f"{codec!r} fails on an empty part ({failure}), which a rank gets from a tiny leaf; accept 0 elements in "
            "`wire_bytes` and `hop`. This is harmless if every leaf has an element for each rank",
            RuntimeWarning,
        )
    if not isinstance(codec, BlockCodec) and codec.scale_shared_by is None:
        return  # without padding, the laws give it odd lengths
    for numel in (len(x) // 2 + 1, len(x) - 1):
        if failure := _describe_failure(codec, x[:numel]):
            warn_caller(
                f"{codec!r} fails on {numel} elements ({failure}); a leaf that fills a bucket alone is not padded, so "
                "accept any length and a last block as short as one element, or pad inside the codec. This is "
                "harmless if each rank's part of every leaf consists of whole blocks",
                RuntimeWarning,
            )
            return


def _check_padding(trial: Trial, codec: Codec, block: Tensor) -> None:
    harm = ""
    if failure := _describe_failure(codec, torch.zeros_like(block)):
        harm = f"fails on a block of zeros ({failure})"
    elif _loses_copies(codec, block) or _loses_copies(codec, block / 1000):  # a floor under the scale can save one
        harm = "loses elements of a block of equal values"
    trial.require(
        not harm,
        _LAW,
        f'{codec!r} declares scale_shared_by = "block", but {harm}. The padding of a small leaf forms such blocks; '
        'handle them, or declare "leaf", or scale_shared_by = None',
    )


def _loses_copies(codec: Codec, block: Tensor) -> bool:
    """Return whether the largest element of `block` is sent, but not if padding repeats it for a whole block."""
    if codec.draws:  # an unbiased codec drops elements at random
        return False
    index = int(block.abs().argmax())
    largest = float(block[index])
    with suppress(Exception):  # the codec may require other sizes
        share_in_block = float(round_trip(codec, block)[index]) / largest
        shares_of_copies = round_trip(codec, torch.full_like(block, largest)) / largest
        return share_in_block > 0.5 and not shares_of_copies.gt(0.1).all()
    return False


def _describe_failure(codec: Codec, x: Tensor) -> str:
    """Return why `codec` cannot encode and decode the finite `x` as a reducer would, or "" if it can."""
    decoded = torch.zeros_like(x)
    try:
        packet = codec.hop(Hop(Row.over(x.clone()), x.dtype, out=Row.over(decoded)), KEY)
        size = codec.wire_bytes(len(x))
    except Exception as error:  # the user's code may raise any type
        return f"{type(error).__name__}: {error}"
    if len(packet) != size:
        return f"its packet has {len(packet)} bytes, but wire_bytes returns {size}"
    return "" if decoded.isfinite().all() else "it decodes to NaN or Inf"
