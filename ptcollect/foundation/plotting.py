"""Creates matplotlib figures for saving to files."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

from ptcollect.foundation.files import write_file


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


def save_figure(picture: Any, path: str | Path) -> None:
    """Write `picture` in the format of the extension of `path`. A name without one gets matplotlib's default."""
    if not Path(path).suffix:
        path = f"{path}.{picture.canvas.get_default_filetype()}"
    picture.savefig(content := io.BytesIO(), format=Path(path).suffix[1:])
    write_file(path, content.getvalue())


def escape_label(text: str) -> str:
    """Return `text` so that matplotlib draws it literally and not as mathematics."""
    return text.replace("$", r"\$")
