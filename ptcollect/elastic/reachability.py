"""Checks that a joining process and the other processes can connect to each other, before admitting it.

The new process and each peer probe each other's ports, and report the results in their next quorum request. Established
members of an active run are never rejected, and do not probe each other.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial
from http import HTTPStatus
from http.client import HTTPException
from urllib.parse import urlsplit

from ptcollect.elastic.announcements import Announcement
from ptcollect.elastic.state_server import Connection, build_probe_path
from ptcollect.engine.distributed.threads import in_thread

PROBE_SECONDS = 3.0
RETRY_SECONDS = 0.5


class Prober:
    """Tests whether the process `name` can connect to its peers, and stores the results."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._failed_once: set[str] = set()
        self.results: dict[str, str] = {}
        """See `Announcement.probes`."""

    def probe_links(self, present: Sequence[Announcement]) -> bool:
        """Test this process's untested connections to the processes in `present`.

        Returns whether any process has yet to announce a test result. A failure is recorded only if it repeats after
        the next quorum. By then a dead peer has left the quorum, so it is not mistaken for an unreachable one.
        """
        newcomers = {each.name for each in present if not each.identity.since}
        links = [(a, b) for a in present for b in present if a is not b and newcomers & {a.name, b.name}]
        own = {b.name: b for a, b in links if a.name == self._name}
        self.results = {name: problem for name, problem in self.results.items() if name in own}
        probes = {
            name: [in_thread(partial(_probe_port, *port), "ptcollect probe") for port in _list_ports(peer)]
            for name, peer in own.items()
            if name not in self.results
        }
        problems = {name: ", ".join(filter(None, (each.result() for each in ports))) for name, ports in probes.items()}
        self.results |= {name: text for name, text in problems.items() if not text or name in self._failed_once}
        self._failed_once = problems.keys() - self.results.keys()
        if self._failed_once:
            time.sleep(RETRY_SECONDS)
        return any(b.name not in a.probes for a, b in links)


def find_refusals(present: Sequence[Announcement]) -> dict[str, str]:
    """Return the newcomers that are rejected for a broken link to an admitted process, each with the reason."""
    names = {each.name for each in present}
    broken = [(a.name, b, problem) for a in present for b, problem in a.probes.items() if problem and b in names]

    def rank_blame(each: Announcement) -> tuple[bool, bool, int, int]:
        """Return the sort key for the order in which processes are admitted.

        Existing members come first, followed by processes that have a state. Ties go to the process with fewer failed
        connections, and then to the one with fewer failed inbound connections.
        """
        inbound = [target == each.name for source, target, _ in broken if each.name in (source, target)]
        return not each.identity.since, each.rounds < 0, len(inbound), sum(inbound)

    admitted, refusals = set(), {}
    for each in sorted(present, key=rank_blame):
        admitted.add(each.name)
        links = [link for link in broken if each.name in link[:2] and admitted.issuperset(link[:2])]
        if links and not each.identity.since:
            admitted.remove(each.name)
            source, target, problem = max(links, key=lambda link: link[1] == each.name)
            refusals[each.name] = (
                f"{source!r} cannot reach {target!r} at {problem}; allow these connections in the firewalls of both, "
                f"or give {target!r} open ports with pc.lighthouse(ports=...), its public or forwarded address with "
                "advertise=, or another interface with host="
            )
    return refusals


def _list_ports(peer: Announcement) -> list[tuple[str, str]]:
    """Return the addresses of `peer`, each with the HTTP path that identifies it, if any."""
    state = urlsplit(peer.server).netloc
    ports = [(peer.store, ""), (state, build_probe_path(peer.nonce))]
    return [*ports, (peer.round_address, "")] if peer.round_address else ports


def _probe_port(address: str, path: str) -> str:
    """Return `address` and why it cannot be reached, or "" if it can."""
    try:
        # The kernel accepts for a busy process, so silence after that is no failure.
        with closing(Connection(f"http://{address}", PROBE_SECONDS)) as connection, suppress(TimeoutError):
            if path:  # a loopback or private address may lead to another process with the same ports
                connection.request("GET", path)
                with connection.getresponse() as response:
                    if response.status != HTTPStatus.OK:
                        return f"{address} (another process answers)"
    except HTTPException:
        return f"{address} (no valid answer)"
    except (OSError, ValueError) as error:
        return f"{address} ({getattr(error, 'strerror', None) or error})"
    return ""
