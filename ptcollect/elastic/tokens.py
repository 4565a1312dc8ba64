"""Finds the secret token that the members of an elastic run share, and creates one for a user who has none."""

from __future__ import annotations

import os
import secrets
import socket
import stat
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

VARIABLE = "PTCOLLECT_TOKEN"

_WRITE_SECONDS = 2.0
"""How long an empty file may be one that another process has just created; see `_publish`."""
_ALTERNATIVE = f"set {VARIABLE} to the same long random text on all workers"


@dataclass(frozen=True)
class Token:
    """A run's secret, and where this process found it."""

    value: str = field(repr=False)
    source: str

    def explain_sharing(self) -> str:
        """Return where the token came from and how to share one, for an error message."""
        return (
            f"Its token comes from {self.source} on {socket.gethostname()}. All workers of a run need the same one: "
            f"copy the file ~/.config/ptcollect/token from one machine to the others, or {_ALTERNATIVE}"
        )


def find_token(given: str | None) -> Token:
    """Return the token `given`, or else that of the environment, or else that of the user's file.

    Raises:
        ValueError: the token or its file is empty.
        OSError: the file cannot be created or read, or other users have access to it.
    """
    if given is not None:
        return _parse_token(str(given), "pc.lighthouse(token=...)")
    if VARIABLE in os.environ:
        return _parse_token(os.environ[VARIABLE], f"the variable {VARIABLE}")
    path = _locate_file()
    if not os.path.lexists(path):
        _create_file(path)
    return Token(_read_file(path), f"the file {path}")


def _parse_token(text: str, source: str) -> Token:
    if not (value := _strip(text)):
        raise ValueError(f"{source}: expected a token that is not empty; omit it to use ~/.config/ptcollect/token")
    return Token(value, source)


def _strip(text: str) -> str:
    """Remove what an editor adds to a file, also if the user's code or shell has read that file."""
    return text.removeprefix("\N{BYTE ORDER MARK}").strip()


def _locate_file() -> Path:
    folder = Path(os.environ.get("XDG_CONFIG_HOME", ""))
    if not folder.is_absolute():  # the XDG specification says to ignore such a value
        folder = Path(os.path.expanduser("~/.config"))  # noqa: PTH111  (Path.expanduser raises without a home)
    if not folder.is_absolute():
        raise OSError(f"lighthouse: this user has no home folder for the token's file; set HOME, or {_ALTERNATIVE}")
    return folder / "ptcollect" / "token"


def _create_file(path: Path) -> None:
    """Write a random token to `path`, unless another process does so first."""
    content = f"{secrets.token_hex(32)}\n".encode()
    try:
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=path.parent, buffering=0) as draft:  # its mode is 0600
            draft.write(content)
            os.fsync(draft.fileno())
            with suppress(FileExistsError):
                _publish(draft.name, path, content)
    except OSError as error:
        raise OSError(
            f"lighthouse: cannot create the token's file {path}: {error.strerror}; set XDG_CONFIG_HOME to a folder "
            f"that you can write to, or {_ALTERNATIVE}"
        ) from None


def _publish(draft: str, path: Path, content: bytes) -> None:
    """Create `path` with the `content` of `draft`. Renaming would replace a token that another process has read."""
    try:
        os.link(draft, path)
    except OSError:  # without hard links, the file is empty for a moment; if it exists, this raises too
        with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(content)


def _read_file(path: Path) -> str:
    deadline = time.monotonic() + _WRITE_SECONDS
    try:
        while not (content := path.read_bytes()) and time.monotonic() < deadline:
            time.sleep(0.05)
        mode = stat.S_IMODE(path.stat().st_mode)
    except OSError as error:
        raise OSError(
            f"lighthouse: cannot read the token's file {path}: {error.strerror}; make it a file of this user, or "
            f"{_ALTERNATIVE}"
        ) from None
    if os.name == "posix" and mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise PermissionError(
            f"lighthouse: other users have access to the token's file (mode {mode:o}); run chmod 600 {path}, or "
            f"{_ALTERNATIVE}"
        )
    if not (value := _strip(content.decode(errors="replace"))):  # a decoding error would show the secret
        raise ValueError(
            f"lighthouse: the token's file {path} is empty; copy it from another worker of the run, or "
            "delete it to get a new token"
        )
    return value
