"""`Finding`: the result of one check of the ``doctor`` command."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

Level = Literal["ok", "warning", "failed"]


@dataclass(frozen=True)
class Finding:
    """The result of one check, shown as one line in the report of ``doctor``.

    >>> Finding(
    ...     "versions",
    ...     "failed",
    ...     "torch 2.12.0 on rank 1, 2.13.0 on rank 0",
    ...     "install one version",
    ... ).bad
    True
    """

    check: str
    """The name of the check."""
    level: Level
    """``"warning"``: training will work, but not as it should. ``"failed"``: it will not work."""
    what: str
    """The observation, with the ranks that it concerns."""
    fix: str = ""
    """The likely cause and what to do about it, in one line; empty when all is well."""
    fatal: bool = False
    """Whether checks that need all ranks and their network are pointless, since they could only wait."""

    @property
    def bad(self) -> bool:
        """Whether this finding makes the command fail."""
        return self.level == "failed"


def ranks(numbers: Iterable[int]) -> str:
    """Format rank numbers for a message, with consecutive ranks collapsed into ranges.

    >>> ranks([3]), ranks([0, 1, 2, 3, 6]), ranks([])
    ('rank 3', 'ranks 0-3, 6', 'no rank')
    """
    spans: list[list[int]] = []
    for number in sorted(set(numbers)):
        if spans and number == spans[-1][-1] + 1:
            spans[-1].append(number)
        else:
            spans.append([number])
    if not spans:
        return "no rank"
    parts = [f"{span[0]}" if len(span) == 1 else f"{span[0]}-{span[-1]}" for span in spans]
    return f"rank{'s' if len(spans) > 1 or len(spans[0]) > 1 else ''} {', '.join(parts)}"
