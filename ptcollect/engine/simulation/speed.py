"""Compute-time estimates for `plan`, from each codec's throughput in elements per second."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from ptcollect.codecs import Codec
from ptcollect.codecs.cast import GatheringCast, Saturating
from ptcollect.engine.simulation.json_files import find_similar, read_json
from ptcollect.errors import warn_caller
from ptcollect.foundation.value import is_own_code
from ptcollect.parsing import parse
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.compress import Compress

CodecSpeed = Mapping[str, "tuple[float, float] | float"]
"""Codec -> elements per second that it encodes, and decodes (or adds)."""


class Speeds:
    """Estimates the duration of local operations, such as encoding, from a table of throughputs.

    A codec is looked up by its code (``"int8(block=64)"``), then by its name (``"int8"``), and uncompressed data by its
    dtype (``"float32"``). ``"copy"`` is every pass that writes new memory, as packing does. ``"multiply"`` counts the
    multiplications of `low_rank` and `tiles`, and ``"orthonormal"`` the elements of `low_rank`'s bases. Unlisted
    operations take no time. With `fills_gaps`, an unlisted codec gets the speed of sqrt8, or else of the slowest one.
    """

    def __init__(
        self, speed: CodecSpeed | str | Path | None, pipeline: Pipeline | None = None, *, fills_gaps: bool = False
    ) -> None:
        stages = () if pipeline is None else pipeline.all_stages()
        reprs = {repr(stage.codec) for stage in stages if isinstance(stage, Compress)}
        names = {*_list_custom_names(Codec), *reprs, *(text.partition("(")[0] for text in reprs)}
        custom = {name for name in names if name.partition("(")[0] not in Codec.known}
        if isinstance(speed, (str, Path)):
            self.table = read_json(speed, functools.partial(_from_json, custom=custom))
        else:
            self.table = _validate_speeds(speed or {}, custom)
        self._stand_in = _choose_stand_in(self.table) if fills_gaps else None
        self.unlisted: dict[str, str | None] = {}
        """The unlisted codecs, and ``"multiply"``, that `seconds` was asked about -> the codec that has stood in."""
        self._rate = functools.cache(self._seconds_per_number)

    def seconds(self, what: str, numbers: int) -> float:
        """Return the duration of the operation `what` on `numbers` elements."""
        return numbers * self._rate(what)

    def warn_of_unlisted_codecs(self, caller: str) -> None:
        """Warn if speeds were given, and `seconds` has been asked about a codec that has none."""
        names = sorted(self.unlisted.keys() - {"multiply"})
        if self.table and names:
            warn_caller(
                f"{caller}: codec_speed has no entry for {', '.join(names)}, so its encoding and decoding take no "
                f'time in this prediction; add its elements per second, as in codec_speed={{"{names[0]}": 2e8}}. '
                "This is harmless if that time is negligible"
            )

    def _seconds_per_number(self, what: str) -> float:
        kind, _, codec = what.partition(" ")
        plain = codec.partition("(")[0].rpartition("<locals>.")[2]  # a dataclass's own repr has the qualified name
        for name in (codec, plain, f"{plain}()") if codec else (kind,):
            if name in self.table:
                return 1 / self.table[name][kind == "decode"]
        is_cast = _is_dtype(plain) or plain in (GatheringCast.name, Saturating.name)  # the engine's, not the user's
        if codec and not is_cast:
            self.unlisted[plain] = self._stand_in
            if self._stand_in is not None:
                return 1 / self.table[self._stand_in][kind == "decode"]
        if kind == "multiply":
            self.unlisted[kind] = None
        return 0.0


def _choose_stand_in(table: Mapping[str, tuple[float, float]]) -> str | None:
    """Return the key of sqrt8 in `table`, or else that of its slowest codec, or None if it has no codec."""
    codecs = [name for name in table if name.partition("(")[0] in Codec.known]
    for name in codecs:
        if name.partition("(")[0] == "sqrt8":
            return name
    return max(codecs, key=lambda name: 1 / table[name][0] + 1 / table[name][1], default=None)


def _list_custom_names(base: type[Codec]) -> Iterator[str]:
    """Yield the names of all custom codecs, so that one table serves all the pipelines of a comparison."""
    for kind in base.__subclasses__():
        if not is_own_code(kind) and isinstance(kind.name, str):  # a property has no value without an instance
            yield kind.name
        yield from _list_custom_names(kind)


def _validate_speeds(speed: Mapping[str, Any], custom: Collection[str]) -> dict[str, tuple[float, float]]:
    table = {}
    for name, rates in speed.items():
        pair = rates if isinstance(rates, (tuple, list)) else (rates, rates)
        if len(pair) != 2 or not all(isinstance(rate, (int, float)) and rate > 0 for rate in pair):
            raise ValueError(
                f"codec_speed[{name!r}]: expected a positive rate or a pair (elements encoded per second, elements "
                f"decoded per second), got {rates!r}"
            )
        table[_normalize_name(name, custom)] = (float(pair[0]), float(pair[1]))
    return table


def _normalize_name(name: str, custom: Collection[str]) -> str:
    """Return the canonical spelling of a key in the throughput table. For a codec with arguments, that is its repr."""
    factory, called, _ = name.partition("(")
    if factory in (*custom, "copy", "multiply", "orthonormal") or _is_dtype(name):
        return name
    if not called:
        if name.lower() not in Codec.known:
            known = ", ".join(map(repr, [*Codec.known, *sorted(custom)]))
            raise ValueError(f"unknown codec {name!r}; expected one of {known} in codec_speed")
        return name.lower()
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


def _from_json(found: Any, custom: Collection[str]) -> dict[str, tuple[float, float]]:
    """Return the throughput table from parsed JSON: a mapping by codec, or the output of ``bench --json``."""
    if not isinstance(found, dict):
        kind = type(found).__name__
        raise TypeError(f"expected a mapping from codec to elements per second, got a {kind}")
    if "codecs" not in found:
        return _validate_speeds(found, custom)
    # Gigabytes of float32 a second; none where a codec failed.
    try:
        rows = found["codecs"]
        rates = {(row["codec"], row["operation"]): (row["gigabytes_per_second"] or 0) * 1e9 / 4 for row in rows}
        pairs = {name: (rate, rates[name, "decode"]) for (name, op), rate in rates.items() if op == "encode" and rate}
    except (KeyError, TypeError) as error:
        raise ValueError(f'"codecs": expected the rows that bench --json writes ({error!r})') from None
    copied = rates.get(("none", "copy"))
    return pairs | ({"copy": (copied, copied)} if copied else {})
