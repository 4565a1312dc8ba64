"""Compute-time estimates for `plan`, from each codec's throughput in elements per second."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from ptcollect.codecs import Codec, by_name
from ptcollect.interpreters.planning.json_files import find_similar, read_json
from ptcollect.parsing import parse

CodecSpeed = Mapping[str, "tuple[float, float] | float"]
"""Codec -> elements per second that it encodes, and decodes (or adds)."""


class Speeds:
    """Estimates the duration of local operations, such as encoding, from a table of throughputs.

    A codec is looked up by its code (``"int8(block=64)"``), then by its name (``"int8"``), and uncompressed data by its
    dtype (``"float32"``). ``"copy"`` is every pass that writes new memory, as packing does. ``"multiply"`` counts the
    multiplications of `low_rank` and `tiles`, and ``"orthonormal"`` the elements of `low_rank`'s bases. Unlisted
    operations take no time.
    """

    def __init__(self, speed: CodecSpeed | str | Path | None) -> None:
        self.table = read_json(speed, _from_json) if isinstance(speed, (str, Path)) else _validate_speeds(speed or {})
        self._rate = functools.cache(self._seconds_per_number)

    def seconds(self, what: str, numbers: int) -> float:
        """Return the duration of the operation `what` on `numbers` elements."""
        return numbers * self._rate(what)

    def _seconds_per_number(self, what: str) -> float:
        kind, _, codec = what.partition(" ")
        plain = codec.partition("(")[0]
        for name in (codec, plain, f"{plain}()") if codec else (kind,):
            if name in self.table:
                return 1 / self.table[name][kind == "decode"]
        return 0.0


def _validate_speeds(speed: Mapping[str, Any]) -> dict[str, tuple[float, float]]:
    table = {}
    for name, rates in speed.items():
        pair = rates if isinstance(rates, (tuple, list)) else (rates, rates)
        if len(pair) != 2 or not all(isinstance(rate, (int, float)) and rate > 0 for rate in pair):
            raise ValueError(
                f"codec_speed[{name!r}]: expected a positive rate or a pair (elements encoded per second, elements "
                f"decoded per second), got {rates!r}"
            )
        table[_normalize_name(name)] = (float(pair[0]), float(pair[1]))
    return table


def _normalize_name(name: str) -> str:
    """Return the canonical spelling of a key in the throughput table. For a codec with arguments, that is its repr."""
    factory, called, _ = name.partition("(")
    if not called:
        if name not in ("copy", "multiply", "orthonormal") and not _is_dtype(name):
            by_name(name)  # raises, with the names that exist
        return name
    try:
        return repr(parse(name))
    except ValueError as error:
        if find_similar(factory, Codec.known):
            warnings.warn(
                f"codec_speed[{name!r}] applies only to a custom codec that prints so (whose repr() is exactly this "
                f"key), because the key is not a valid built-in codec: {error}",
                stacklevel=2,
            )
        return name


def _is_dtype(name: str) -> bool:
    return isinstance(getattr(torch, name, None), torch.dtype)


def _from_json(found: Any) -> dict[str, tuple[float, float]]:
    """Return the throughput table from parsed JSON: a mapping by codec, or the output of ``bench --json``."""
    if not isinstance(found, dict):
        kind = type(found).__name__
        raise TypeError(f"expected a mapping from codec to elements per second, got a {kind}")
    if "codecs" not in found:
        return _validate_speeds(found)
    # Gigabytes of float32 a second; none where a codec failed.
    try:
        rows = found["codecs"]
        rates = {(row["codec"], row["operation"]): (row["gigabytes_per_second"] or 0) * 1e9 / 4 for row in rows}
        pairs = {name: (rate, rates[name, "decode"]) for (name, op), rate in rates.items() if op == "encode" and rate}
    except (KeyError, TypeError) as error:
        raise ValueError(f'"codecs": expected the rows that bench --json writes ({error!r})') from None
    copied = rates.get(("none", "copy"))
    return pairs | ({"copy": (copied, copied)} if copied else {})
