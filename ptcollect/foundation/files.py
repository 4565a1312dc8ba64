"""Writes a file so that an older one is replaced only when the new one is whole."""

from __future__ import annotations

import errno
import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

_REFUSALS = {errno.EACCES, errno.EPERM, errno.EROFS, errno.EBUSY, errno.EXDEV, errno.ENOSYS, errno.ENOTSUP}
"""The errors of a folder that allows no new file, and of a mount that allows no renaming. A full disk is not one."""


def write_file(path: str | os.PathLike[str], content: bytes) -> None:
    """Write `content` to `path`, or to the target of that link. If this fails, an older file is unchanged.

    A stream, and a file that cannot be replaced by renaming, are written in place.
    """
    path = Path(path)
    if _is_replaceable(path):
        try:
            _replace_file(path.resolve(), content)
        except OSError as error:
            if error.errno not in _REFUSALS:
                raise
        else:
            return
    path.write_bytes(content)


def _is_replaceable(path: Path) -> bool:
    if not path.is_file() or not os.access(path, os.W_OK):  # renaming would also replace a read-only file
        return False
    if not path.stat().st_size:  # nothing can be lost, and the caller may hold it open, as a NamedTemporaryFile
        return False
    # /dev/stdout may lead to a regular file, whose open descriptor would not follow a replacement.
    while not (is_descriptor := path.parent.resolve().match("/proc/*/fd")) and path.is_symlink():
        path = path.parent / path.readlink()
    return not is_descriptor and path.parent != Path("/dev/fd")  # on macOS, that folder is no link


def _replace_file(path: Path, content: bytes) -> None:
    older = path.stat()
    descriptor, name = tempfile.mkstemp(prefix=".ptcollect-", dir=path.parent)
    draft = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(descriptor)
        for owner in ((-1, older.st_gid), (older.st_uid, -1)):
            with suppress(OSError, AttributeError):  # only root can give a file away, and Windows has no owners
                os.chown(draft, *owner)
        with suppress(OSError):  # some mounts have no modes
            draft.chmod(stat.S_IMODE(older.st_mode))
        draft.replace(path)
    finally:
        with suppress(OSError):  # it has been renamed, or the mount allows no deleting
            draft.unlink()
