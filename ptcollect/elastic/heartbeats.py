"""Finds the live processes at a lighthouse that have another token, also those that are missing from a quorum.

A majority of newcomers forms a quorum without a member whose next round is far off. Only that member's heartbeats then
show that the lighthouse has a run. They hold nothing but a name, so the name ends with a signature.
"""

from __future__ import annotations

import html
import http.client
import re
import secrets
import time
from contextlib import closing
from urllib.parse import urlsplit

from ptcollect.engine.distributed.signatures import sign

_DIGITS = 8  # of the random part of a name, and of its signature
_HEARTBEAT = re.compile(r'<li class="heartbeat[^>]*>\s*([^<]*): seen ([0-9.e+-]+)s ago')
_ALIVE_SECONDS = 5.0  # the lighthouse's default for --heartbeat_timeout_ms
_POLL_SECONDS = 0.25
_ANSWER_SECONDS = 10.0


def make_name(prefix: str, token: str) -> str:
    """Return a unique name for a process, which shows others whether they have its `token`."""
    name = f"{prefix}:{secrets.token_hex(_DIGITS // 2)}"
    return name + _sign_name(name, token)


def _sign_name(name: str, token: str) -> str:
    return sign(token, "name", name)[:_DIGITS]


def find_live_stranger(address: str, token: str, ignored: frozenset[str]) -> str | None:
    """Return a process without `token` that sends heartbeats to the lighthouse at `address`, and is not `ignored`.

    Raises:
        OSError: the lighthouse does not answer.
    """
    ages = _read_stranger_ages(address, token, ignored)
    # A process that has just ended still looks alive, so this waits for its next heartbeat.
    while ages:
        time.sleep(_POLL_SECONDS)
        earlier, ages = ages, _read_stranger_ages(address, token, ignored)
        for name, age in ages.items():
            if age < earlier.get(name, 0.0) + _POLL_SECONDS:
                return name
    return None


def _read_stranger_ages(address: str, token: str, ignored: frozenset[str]) -> dict[str, float]:
    """Return the seconds since the last heartbeat of each process without `token`, from the status page."""
    url = urlsplit(address)
    connection_type = http.client.HTTPSConnection if url.scheme == "https" else http.client.HTTPConnection
    try:
        with closing(connection_type(url.hostname or "", url.port, timeout=_ANSWER_SECONDS)) as connection:
            connection.request("GET", "/status")
            page = connection.getresponse().read().decode(errors="replace")
    except http.client.HTTPException:  # a proxy that forwards only gRPC
        return {}
    ages = {html.unescape(name): float(age) for name, age in _HEARTBEAT.findall(page)}
    live = {name: age for name, age in ages.items() if age < _ALIVE_SECONDS and name not in ignored}
    return {name: age for name, age in live.items() if not _has_signature(name, token)}


def _has_signature(name: str, token: str) -> bool:
    """Return whether `name` ends with the signature that `make_name` gives it for `token`."""
    return name[-_DIGITS:] == _sign_name(name[:-_DIGITS], token)
