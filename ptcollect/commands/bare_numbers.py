"""Finds the numbers in a link file that ``plan``'s options would reject as ambiguous, such as a latency of 20.

The file's format defines them as seconds and bytes per second, so they keep that meaning and get a note.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ptcollect.foundation.sizes import parse_rate, parse_seconds

_UNITS = {  # the parser, the file's unit, and the unit that the user may have meant
    "bandwidth": (parse_rate, "B/s", "Mbit/s"),
    "latency": (parse_seconds, "s", "ms"),
    "message_overhead": (parse_seconds, "s", "ms"),
}


def note_bare_numbers(link: dict[str, Any]) -> list[str]:
    """Return a note for each ambiguous entry of `link`, which is the content of a valid link file.

    >>> note_bare_numbers({"bandwidth": "1gbit", "latency": 20})  # doctest: +ELLIPSIS
    ['"latency": 20 in the link file is ambiguous, and is read as 20 s. ...']
    """
    if "inside" in link:
        return list(dict.fromkeys(note_bare_numbers(link["inside"]) + note_bare_numbers(link["between"])))
    if _is_generated(link):
        return []
    notes = []
    for key, (_, unit, other_unit) in _UNITS.items():
        number = next((number for number in _list_numbers(link.get(key)) if _is_ambiguous(key, number)), None)
        if number is not None:
            reading = f'"{key}": {number} in the link file is ambiguous, and is read as {number} {unit}.'
            notes.append(f'{reading} Write "{number}{unit}" or "{number}{other_unit}".')
    return notes


def _is_generated(link: dict[str, Any]) -> bool:
    """Return whether ``bench`` or `Link.save` wrote `link`. The latter writes all three entries, as floats."""
    is_complete = all(isinstance(link.get(key), (float, list)) for key in _UNITS)
    has_floats = all(isinstance(number, float) for key in _UNITS for number in _list_numbers(link.get(key)))
    return "ptcollect" in link or (is_complete and has_floats)


def _list_numbers(entry: Any) -> Iterator[float]:
    """Yield the bare numbers of a value or a matrix. No message uses the diagonal."""
    values = [entry]
    if isinstance(entry, list):
        values = [value for i, row in enumerate(entry) for j, value in enumerate(row) if i != j]
    return (value for value in values if isinstance(value, (int, float)))


def _is_ambiguous(key: str, number: float) -> bool:
    parse, _, _ = _UNITS[key]
    try:
        parse(str(number), key)
    except ValueError as error:
        return "ambiguous" in str(error)
    return False
