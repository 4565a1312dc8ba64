"""Creates matplotlib figures for saving to files."""

from __future__ import annotations

from typing import Any


def figure(width: float, height: float) -> Any:
    """Return an empty matplotlib figure of this size in inches, without a GUI window.

    Raises:
        ImportError: matplotlib is not installed.
    """
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise ImportError("plotting requires matplotlib: pip install matplotlib") from None
    return Figure(figsize=(width, height), dpi=150, layout="constrained")


def escape_label(text: str) -> str:
    """Return `text` so that matplotlib draws it literally and not as mathematics."""
    return text.replace("$", r"\$")
