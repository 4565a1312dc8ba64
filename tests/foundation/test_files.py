"""Tests that a file is replaced only when the new one is whole, and that every kind of path can be written."""

from __future__ import annotations

import errno
import os
import stat
import tempfile
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest
import torch

import ptcollect as pc
from ptcollect.commands.plan import plan
from ptcollect.foundation.files import write_file
from tests.commands.test_input import JOB, invoke
from tests.support.platforms import needs_posix

pytestmark = needs_posix


@pytest.fixture
def file(tmp_path):
    (file := tmp_path / "mine.svg").write_bytes(b"old")
    return file


@contextmanager
def limit_file_size(size):
    """Make every write beyond `size` bytes fail, as on a full disk. Python ignores the signal that comes with it."""
    import resource  # not on Windows

    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def simulate_timeline():
    return pc.simulate(pc.ring_reduce(), [torch.ones(2)] * 2, link=pc.Link("1gbit")).timeline


def run_plan(*options):
    if error := invoke(plan, *JOB, "--pipelines", "dense", *options).exception:
        raise error


WRITERS = {
    "link": pc.Link("1gbit").save,
    "trace": lambda path: simulate_timeline().save(path),
    "timeline": lambda path: simulate_timeline().draw(path),
    "topology": lambda path: pc.draw_topology("ring", 2, path),
    "plan --json": lambda path: run_plan("--json", path),
    "plan --plot": lambda path: run_plan("--plot", path),
}


@pytest.mark.parametrize("writer", WRITERS)
def test_a_full_disk_leaves_the_older_file(file, writer):
    WRITERS[writer](file)
    whole = file.read_bytes()
    assert whole.startswith((b"{", b"[", b"<?xml"))
    with limit_file_size(20), pytest.raises(OSError, match="too large"):
        WRITERS[writer](file)
    assert file.read_bytes() == whole
    assert list(file.parent.iterdir()) == [file]


def test_a_link_the_mode_and_the_owner_stay(file):
    file.chmod(0o640)
    if os.getuid() == 0:
        os.chown(file, 65534, 65534)
    (link := file.with_name("link")).symlink_to(file.name)
    before = file.stat()
    write_file(link, b"new")
    after = file.stat()
    assert (link.is_symlink(), file.read_bytes()) == (True, b"new")
    assert (stat.S_IMODE(after.st_mode), after.st_uid, after.st_gid) == (0o640, before.st_uid, before.st_gid)
    assert after.st_ino != before.st_ino


def test_an_empty_file_that_the_caller_holds_open_gets_the_content(tmp_path):
    with (tmp_path / "link.json").open("w+b") as held:
        write_file(held.name, b"{}")
        assert held.read() == b"{}"


def test_streams_are_written_in_place(file):
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as pipe:
        write_file(f"/dev/fd/{writer}", b"new")
        os.close(writer)
        assert pipe.read() == b"new"
    with file.open("ab") as redirected:  # as in `--json /dev/stdout >> file`
        (stdout := file.with_name("stdout")).symlink_to(f"/dev/fd/{redirected.fileno()}")
        write_file(stdout, b"new")
        redirected.write(b", and more")
    assert file.read_bytes().endswith(b"new, and more")


@pytest.mark.parametrize(
    ("refused", "code"),
    [
        ([(Path, "replace")], errno.EBUSY),  # a file that is mounted into a container
        ([(Path, "replace"), (Path, "unlink"), (Path, "chmod"), (os, "chown")], errno.EPERM),
        ([(tempfile, "mkstemp")], errno.EACCES),
    ],
)
def test_a_file_that_cannot_be_replaced_is_overwritten(file, refused, code):
    with pytest.MonkeyPatch.context() as patch:
        for owner, name in refused:
            patch.setattr(owner, name, mock.Mock(side_effect=OSError(code, os.strerror(code))))
        write_file(file, b"new")
    assert file.read_bytes() == b"new"


def test_a_figure_without_an_extension_is_a_png(tmp_path):
    simulate_timeline().draw(tmp_path / "timeline")
    assert (tmp_path / "timeline.png").read_bytes().startswith(b"\x89PNG")
