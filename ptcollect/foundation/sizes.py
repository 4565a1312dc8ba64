"""The parser for sizes, counts, rates and times, as people type them and as iperf3, ethtool and ping print them."""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Callable
from fractions import Fraction
from numbers import Real
from typing import TypeAlias

from ptcollect.errors import warn_caller

MAX_BYTES = 2**60
MAX_PARAMETERS = 10**13

Units: TypeAlias = "dict[str, Fraction | int]"
"""The readings of a unit: unambiguous spelling -> factor. Empty if the unit is unknown, several if it is ambiguous."""

_MAX_LENGTH = 100
_QUANTITY = re.compile(
    r"(?:speed: *|time=)?\+?"  # the labels of ethtool and ping
    r"(?P<digits>[.,]?[0-9](?:[0-9_.,' ]*[0-9])?\.?)(?P<exponent>e[-+]?[0-9]{1,2})? *(?P<unit>[a-zμ/ -]*)",
    re.IGNORECASE,
)
_DECIMAL = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12}
_PREFIXES = _DECIMAL | {"ki": 2**10, "mi": 2**20, "gi": 2**30, "ti": 2**40}
_COUNTS = _DECIMAL | {
    "thousand": 10**3,
    "million": 10**6,
    "b": 10**9,
    "bn": 10**9,
    "billion": 10**9,
    "trillion": 10**12,
}
_TIMES = {
    spelling: Fraction(seconds)
    for seconds, spellings in {
        "1e-9": "ns nsec nanosecond nanoseconds",
        "1e-6": "us μs usec microsecond microseconds",
        "1e-3": "ms msec millisecond milliseconds",
        "1": "s sec secs second seconds",
        "60": "min mins minute minutes",
        "3600": "h hr hour hours",
    }.items()
    for spelling in spellings.split()
}


def size_in_bytes(size: object, what: str, *, zero: bool = False) -> int:
    """Return bytes, from an int or from text such as ``"25MiB"`` (powers of 1024) or ``"500KB"`` (powers of 1000).

    Raises:
        ValueError: `size` is no size, is ambiguous, or is not positive (`zero` allows 0); `what` names the option.

    >>> size_in_bytes("4KiB", "cap"), size_in_bytes("1.5MB", "cap")
    (4096, 1500000)
    """
    problem = f'{what}: expected bytes as an int or a size such as "25MiB" or "500KB", got {size!r}'
    if isinstance(size, float) and size.is_integer():
        size = int(size)
    if isinstance(size, bool) or not isinstance(size, (int, str)):
        raise ValueError(problem)  # noqa: TRY004
    number = size if isinstance(size, int) else int(_parse_text(size, _size_units, problem))
    if number < 0 or (number == 0 and not zero):
        raise ValueError(f"{what}: expected a positive size{' or 0' if zero else ''}, got {size!r}")
    if isinstance(size, str) and number > MAX_BYTES:  # an int such as sys.maxsize stands for "no cap"
        raise ValueError(f"{what}: expected a size of at most 2**60 bytes, got {size!r}")
    return number


def read_size(size: float | str, what: str, *, zero: bool = False) -> int:
    """Parse a user-supplied size into bytes with `size_in_bytes`.

    Warns once about a small number without a unit, which was probably meant as megabytes.
    """
    number = size_in_bytes(size, what, zero=zero)
    if resembles_megabytes(size):
        _warn_of_bytes(what, str(size).strip().removesuffix(".0"), number)
    return number


def resembles_megabytes(size: float | str) -> bool:
    """Return whether `size` was probably meant as megabytes, like DDP's ``bucket_cap_mb``.

    That is assumed for a positive number below 1024 without a unit. `size` must be a valid size.
    """
    return not str(size).strip()[-1].isalpha() and 0 < size_in_bytes(size, "size", zero=True) < 1024


@functools.cache  # so that rebuilding a value, as from its repr, does not warn again
def _warn_of_bytes(what: str, given: str, number: int) -> None:
    warn_caller(f'{what}: {given} without a unit means bytes; write "{given}MiB" for megabytes, or "{number}B"')


def parse_count(count: int | str, what: str) -> int:
    """Return a number of parameters, from an int or from text such as ``"124M"``.

    Raises:
        ValueError: `count` is no positive number, is ambiguous, or exceeds `MAX_PARAMETERS`.

    >>> parse_count("124_000_000", "params"), parse_count("1.5B", "params")
    (124000000, 1500000000)
    """
    problem = f'{what}: expected a positive number of parameters, such as 124_000_000, "124M" or "1B", got {count!r}'
    number = count if isinstance(count, int) else round(_parse_text(count, _count_units, problem))
    if number <= 0:
        raise ValueError(problem)
    if number > MAX_PARAMETERS:
        raise ValueError(f"{what}: expected at most 10T parameters, got {count!r}, which is {number:,}")
    return number


def parse_rate(rate: object, what: str) -> float:
    """Return bytes per second, from that number or from text such as ``"1gbit"``.

    Raises:
        ValueError: `rate` is no rate, is ambiguous, or is not positive.

    >>> parse_rate("940 Mbits/sec", "rate"), parse_rate("10 GbE", "rate")
    (117500000.0, 1250000000.0)
    """
    problem = f'{what}: expected bytes per second above 0, or text such as "1gbit", got {rate!r}'
    number = _parse_real(rate, _rate_units, problem)
    if number == 0:
        raise ValueError(problem)
    return number


def parse_seconds(time: object, what: str) -> float:
    """Return seconds, from that number or from text such as ``"20ms"``.

    Raises:
        ValueError: `time` is no time, is ambiguous, or is negative.

    >>> parse_seconds("time=0.045 ms", "latency"), parse_seconds("0.05", "compute")
    (4.5e-05, 0.05)
    """
    return _parse_real(time, _time_units, f'{what}: expected seconds, or text such as "20ms", got {time!r}')


def _parse_real(value: object, units: Callable[[str, Fraction], Units], problem: str) -> float:
    if isinstance(value, str):
        return float(_parse_text(value, units, problem))
    if isinstance(value, bool) or not isinstance(value, Real) or math.isnan(value) or value < 0:
        raise ValueError(problem)
    return float(value)


def _parse_text(text: str, units: Callable[[str, Fraction], Units], problem: str) -> Fraction:
    """Parse a number with a unit. Raise ``ValueError(problem)`` if invalid, or if ambiguous, listing the choices."""
    # Pasted text has non-breaking spaces, and Unicode has two signs for micro.
    plain = " ".join(text.split()).replace("\N{MICRO SIGN}", "μ")
    match = _QUANTITY.fullmatch(plain) if len(plain) <= _MAX_LENGTH else None
    if match is None:
        raise ValueError(problem)
    readings = {
        Fraction(number) * factor: f'"{number}{unit}"'
        for number in (digits + (match["exponent"] or "") for digits in _read_digits(match["digits"]))
        for unit, factor in units(match["unit"].replace(" ", ""), Fraction(number)).items()
    }
    if not readings:
        raise ValueError(problem)
    if len(readings) > 1:
        raise ValueError(f"{problem}, which is ambiguous; write {' or '.join(readings.values())}")
    return next(iter(readings))


def _read_digits(digits: str) -> list[str]:
    """Return the possible meanings of `digits` as plain decimals; a comma can separate thousands or decimals."""
    if re.fullmatch(r"(\d+(_\d+)*)?\.?\d*", digits):
        return [digits.replace("_", "")]
    readings = []
    if grouped := re.fullmatch(r"[1-9]\d{0,2}([.,' ])\d{3}(\1\d{3})*((?!\1)[.,]\d+)?", digits):
        readings.append(digits.replace(grouped[1], "").replace(",", "."))
    if re.fullmatch(r"\d+,\d+", digits):
        readings.append(digits.replace(",", "."))
    return readings


def _size_units(unit: str, number: Fraction) -> Units:
    match = re.fullmatch(r"([kmgt]i?|)(b|bytes?|)", unit.lower())
    if match is None:
        return {}
    prefix, name = match.groups()
    if len(prefix) == 1 and not name:
        return {f"{prefix.upper()}B": _PREFIXES[prefix], f"{prefix.upper()}iB": _PREFIXES[f"{prefix}i"]}
    if len(prefix) == 1 and name == "bytes":  # iperf3's MBytes are powers of 1024
        prefix += "i"
    return {unit: _PREFIXES[prefix]}


def _count_units(unit: str, number: Fraction) -> Units:
    factor = _COUNTS.get(re.sub(r"param(eter)?s$", "", unit.lower()))
    return {} if factor is None or (factor == 1 and number.denominator > 1) else {unit: factor}


def _rate_units(unit: str, number: Fraction) -> Units:
    megabit = Fraction(10**6, 8)
    if not unit:  # /sys/class/net/*/speed is a bare number of Mbit/s, up to 800000
        return {"B/s": 1} if number >= 10**6 else {"B/s": 1, "Mbit/s": megabit}
    if mode := re.fullmatch(r"(g?)base-?[a-z]+(/full)?", unit.lower()):  # 1000baseT/Full, 10GBASE-T
        return {unit: megabit * (1000 if mode[1] else 1)}
    if unit.lower() in ("gbe", "gige"):
        return {unit: megabit * 1000}
    match = re.fullmatch(r"([kmgt]i?|)(bits?|bytes?|b|)(/s|/sec|ps|persecond|)", unit, re.IGNORECASE | re.ASCII)
    if match is None:
        return {}
    prefix, name, per = match.groups()
    factor = _PREFIXES[prefix.lower()]
    if name.lower().startswith("byte") or (name == "B" and per in ("/s", "/sec")):
        return {unit: _size_units(prefix + name, number)[prefix + name]}
    bps = (name + per).lower() == "bps" and name + per != "Bps"
    if bps or name.lower().startswith("bit") or (name == "b" and not prefix.islower()):
        return {unit: Fraction(factor, 8)}
    # In "mb/s" or "10G" the case does not tell bits from bytes.
    return {f"{prefix.title()}bit/s": Fraction(factor, 8), f"{prefix.title()}B/s": factor}


def _time_units(unit: str, number: Fraction) -> Units:
    spellings = [unit.lower()]
    if unit.lower() == "m":
        spellings = ["min", "ms"]
    elif not unit:  # a bare 20 is more likely copied from ping than meant as seconds
        spellings = ["s"] if number < 1 else ["s", "ms"]
    return {spelling: _TIMES[spelling] for spelling in spellings if spelling in _TIMES}
