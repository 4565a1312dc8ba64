"""Tests where `pc.lighthouse` finds its token, and how it creates the user's file."""

from __future__ import annotations

import errno
import os
import stat
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from ptcollect.elastic import tokens
from ptcollect.elastic.tokens import find_token
from tests.support.platforms import needs_posix

pytestmark = needs_posix


@pytest.fixture
def file(home):
    return home / ".config" / "ptcollect" / "token"


def write(file, content, mode=0o600):
    file.parent.mkdir(parents=True)
    file.write_bytes(content)
    file.chmod(mode)


def refuse_link(*_):
    raise PermissionError(errno.EPERM, "Operation not permitted")


def test_the_argument_precedes_the_variable_and_neither_creates_the_file(file, monkeypatch):
    monkeypatch.setenv("PTCOLLECT_TOKEN", "barley\r\n")
    assert (find_token("\N{BYTE ORDER MARK}sesame\n").value, find_token(None).value) == ("sesame", "barley")
    monkeypatch.setenv("PTCOLLECT_TOKEN", "")
    with pytest.raises(ValueError, match="PTCOLLECT_TOKEN: expected a token that is not empty"):
        find_token(None)
    assert not file.parent.exists()


@pytest.mark.parametrize("link", [os.link, refuse_link])
def test_workers_that_start_together_read_one_private_token(file, monkeypatch, link):
    barrier = threading.Barrier(8)

    def link_together(*paths):
        barrier.wait(60)
        link(*paths)

    monkeypatch.setattr(os, "link", link_together)
    with ThreadPoolExecutor(8) as pool:
        values = {token.value for token in pool.map(find_token, [None] * 8)}
    assert values == {file.read_text().strip()} == {find_token(None).value}
    assert len(values.pop()) == 64
    assert list(file.parent.iterdir()) == [file]
    assert [stat.S_IMODE(each.stat().st_mode) for each in (file.parent, file)] == [0o700, 0o600]


def test_a_file_that_another_worker_is_still_writing_is_awaited(file, monkeypatch):
    write(file, b"")
    monkeypatch.setattr(tokens.time, "sleep", lambda _: file.write_text("sesame\n"))
    assert find_token(None).value == "sesame"


def test_only_an_absolute_config_home_applies(home, file, monkeypatch):
    monkeypatch.chdir(home)
    for folder, expected in ((home / "config", home / "config/ptcollect/token"), ("relative", file), ("", file)):
        monkeypatch.setenv("XDG_CONFIG_HOME", str(folder))
        assert find_token(None).source == f"the file {expected}"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_the_file_is_read_as_editors_save_it(file, encoding):
    write(file, "sesame\r\n".encode(encoding), 0o400)
    token = find_token(None)
    assert token.value == "sesame"
    assert "sesame" not in repr(token) + token.explain_sharing()


@pytest.mark.parametrize(
    ("content", "mode", "error", "message"),
    [
        (b"", 0o600, ValueError, "is empty.* delete it"),
        (b"\r\n", 0o600, ValueError, "is empty.* delete it"),
        (b"sesame", 0o644, PermissionError, r"\(mode 644\); run chmod 600 /"),
        (b"sesame", 0o620, PermissionError, "chmod 600"),
    ],
)
def test_an_unusable_file_raises_with_the_fix(file, monkeypatch, content, mode, error, message):
    monkeypatch.setattr(tokens, "_WRITE_SECONDS", 0.0)
    write(file, content, mode)
    with pytest.raises(error, match=message) as caught:
        find_token(None)
    assert "sesame" not in repr(caught.value) + repr(caught.value.__context__)
    assert file.read_bytes() == content


def test_a_home_that_cannot_hold_the_file_raises_with_the_fix(home, file, monkeypatch):
    file.mkdir(parents=True)
    with pytest.raises(OSError, match=r"cannot read the token's file .* set PTCOLLECT_TOKEN"):
        find_token(None)
    monkeypatch.setenv("HOME", os.devnull)  # root can write to any folder
    with pytest.raises(OSError, match=r"cannot create the token's file .* set XDG_CONFIG_HOME .* set PTCOLLECT_TOKEN"):
        find_token(None)
    monkeypatch.setattr(os.path, "expanduser", lambda path: path)  # a container's user without an entry in passwd
    with pytest.raises(OSError, match=r"no home folder .* set PTCOLLECT_TOKEN"):
        find_token(None)
