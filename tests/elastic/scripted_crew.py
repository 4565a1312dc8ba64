"""A fake membership service for elastic tests, whose members in each round are fixed in advance."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any

import torch.distributed as dist

import ptcollect as pc
from ptcollect.elastic.crew import Gathering, newest
from ptcollect.elastic.state_server import StateServer, download_payload
from ptcollect.engine.distributed.threads import in_thread


class Scripted:
    """A fake membership service with predefined members, such as ``"ab"`` in round one and ``"abc"`` in round two."""

    def __init__(self, rank: int, members: Sequence[str], first: int, test: str) -> None:
        self.me, self.members, self.epoch = "abcd"[rank], members, first
        self.place = f"127.0.0.1:{os.environ['MASTER_PORT']}"
        store = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), is_master=False, wait_for_workers=False)
        self.test, self.store = test, dist.PrefixStore(test, store)  # the store stays for the next test
        self.server = StateServer("127.0.0.1", 0, "sesame")

    def ask(self, rounds: int, made_at: str, failures: int, delay: float) -> Future[Gathering]:
        epoch, names = self.epoch, self.members[self.epoch]
        self.epoch += 1

        def ask() -> Gathering:
            if not names:
                raise OSError("nobody is there to tell")
            self.store.set(f"{epoch}/{self.me}", json.dumps([rounds, made_at, self.server.address]))
            while not self.store.check([f"{epoch}/{name}" for name in names]):
                time.sleep(0.01)
            reports = {name: json.loads(self.store.get(f"{epoch}/{name}")) for name in names}
            best = newest([(rounds, place) for rounds, place, _ in reports.values()])
            holders = tuple(name for name in names if tuple(reports[name][:2]) == best)
            takes_part = self.me in holders and best[0] >= 0
            peers = pc.Peers(holders, self.me, f"{self.place}/{self.test} {epoch} {holders}") if takes_part else None
            return Gathering(peers, best[0], reports[holders[0]][2])

        return in_thread(ask, "ask")

    def serve(self, payload: dict[str, Any]) -> str:
        self.server.payload = payload
        return self.server.address

    def fetch(self, source: str, rounds: int, part: int) -> Future[dict[str, Any]]:
        return in_thread(lambda: download_payload(source, rounds, part, 30.0), "fetch")

    def close(self) -> None:
        self.server.close()
