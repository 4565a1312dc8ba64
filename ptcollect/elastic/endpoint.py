"""Chooses the address on which a process listens, and the addresses that it advertises to its peers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ptcollect.engine.distributed.routes import find_route
from ptcollect.foundation.options import split_address

_WILDCARDS = ("0.0.0.0", "::")


class ListenAddress(NamedTuple):
    """The network address on which a process listens, and the addresses at which it can be reached."""

    host: str
    """The address to listen on; may be a wildcard."""
    local: str
    """The address at which the process reaches itself, since many NATs do not forward connections from the inside."""
    public: str
    """The address at which peers reach the process."""
    offset: int = 0
    """A forwarded port minus the port that listens."""

    def advertise_port(self, port: int) -> str:
        """Return the ``"host:port"`` at which peers reach `port`, or only the host for port 0."""
        host = f"[{self.public}]" if ":" in self.public else self.public
        return f"{host}:{port + self.offset}" if port else host


def choose_endpoint(head: str, host: str, advertise: str, ports: Sequence[int]) -> ListenAddress:
    """Return this process's addresses, given the options of `lighthouse`. `head` is the lighthouse server's host."""
    local = find_route(head).source if not host or host in _WILDCARDS else host
    public, port = (local, None) if advertise in ("", None) else split_address(advertise, "lighthouse(advertise=...)")
    if public in _WILDCARDS:
        raise ValueError(
            f"lighthouse(advertise=...): expected an address that other workers can connect to, got {advertise!r}"
        )
    if port and not ports[0]:
        raise ValueError(
            f"lighthouse(advertise={advertise!r}): an address with a port needs ports=, such as range(29600, 29603); "
            "the advertised port must be forwarded to the first of these local ports"
        )
    offset = port - ports[0] if port else 0
    if port and not all(0 < each + offset < 2**16 for each in ports):
        raise ValueError(
            f"lighthouse(advertise={advertise!r}): with these ports=, the advertised ports would range from "
            f"{min(ports) + offset} to {max(ports) + offset}; expected ports from 1 to 65535"
        )
    return ListenAddress(host or local, local, public, offset)
