"""The messages that processes exchange through the lighthouse, signed with their token."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Any

from ptcollect.elastic.identity import Identity
from ptcollect.engine.distributed.signatures import sign, verify


@dataclass(frozen=True)
class Announcement:
    """The message that a process sends through the lighthouse to request a place in the next averaging round.

    The first four fields are the arguments of `Crew.ask`.
    """

    rounds: int
    made_at: str
    failures: int
    delay: float
    name: str
    timeout: float
    store: str
    """Address of its TCPStore."""
    server: str
    """Address of its state server, without the secret."""
    nonce: str
    """The secret is derived from this nonce and the token."""
    round_address: str
    """Address of its port for rounds; "" if that is any port."""
    awaited: list[str]
    """The joiners that download its state now."""
    probes: dict[str, str]
    """For each process that it has probed, the addresses that it cannot reach and why; "" if it reaches all."""

    @property
    def identity(self) -> Identity:
        """The identity of the announcing process's training state."""
        return Identity.decode(self.made_at)

    def encode(self, token: str) -> dict[str, Any]:
        """Serialize this announcement and sign it with `token`, for the ``data`` field of a torchft quorum request.

        The lighthouse's status page does not show that field.
        """
        text = json.dumps(asdict(self))
        # Without "protected", a joiner of release 0.13 or older would train alone instead of raising.
        return {"text": text, "signature": sign(token, text), "protected": True}


def read_announcements(participants: Iterable[Any], token: str) -> tuple[list[Announcement], dict[str, int]]:
    """Decode and verify the announcements of a quorum's `participants`.

    Returns the announcements that are validly signed with `token`, and the rounds that each other process claims.
    """
    accepted, strangers = [], {}
    for participant in sorted(participants, key=lambda each: str(each.replica_id)):
        data = participant.data if isinstance(participant.data, dict) else {}
        fields = json.loads(data["text"]) if verify(str(data.get("signature")), token, data.get("text")) else {}
        if fields.get("name") == participant.replica_id and fields.keys() == Announcement.__annotations__.keys():
            accepted.append(Announcement(**fields))
        else:
            strangers[participant.replica_id] = participant.step
    return accepted, strangers
