"""Reads the JSON files that users write: links, codec speeds and model shapes."""

from __future__ import annotations

import difflib
import json
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

MAX_FILE_BYTES = 256 * 2**20


def read_json(path: str | Path, convert: Callable[[Any], T]) -> T:
    """Return ``convert(content)`` of a JSON file in UTF-8, UTF-16 or UTF-32, with or without a byte order mark.

    Raises:
        ValueError: the file is too large, is no JSON or repeats a key. Errors name the file, those of `convert` too.
        OSError: the file cannot be opened.
    """
    file = Path(path).expanduser()
    if (size := file.stat().st_size) > MAX_FILE_BYTES:
        raise ValueError(f"{path}: expected a JSON file of at most 256 MiB, got {size:,} bytes")
    try:
        content = json.loads(file.read_bytes(), object_pairs_hook=_build_object)  # detects the encoding of bytes
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path}: cannot be read as JSON: {error}") from None
    try:
        return convert(content)
    except (ValueError, OverflowError) as error:
        raise ValueError(f"{path}: {error}") from None
    except TypeError as error:
        raise TypeError(f"{path}: {error}") from None


def find_similar(key: str, known: Collection[str]) -> str | None:
    """Return the name in `known` that `key` is likely a misspelling of.

    >>> find_similar("Latency_ms", ["bandwidth", "latency"])
    'latency'
    """
    return next(iter(difflib.get_close_matches(key.strip().lower(), known, n=1, cutoff=0.65)), None)


def _build_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    entries: dict[str, Any] = {}
    for key, value in pairs:
        if key in entries and entries[key] != value:
            raise ValueError(f"the key {key!r} appears twice with different values; keep one")
        entries[key] = value
    return entries
