"""Tests `pc.rounds` with a real torchft lighthouse when it restarts, a worker cannot reach it, or a worker freezes."""

from __future__ import annotations

import itertools
import os
import signal
import socket
import subprocess
import sys
import time
from typing import Any

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.support.platforms import require_torchft
from tests.support.ranks import run

LIGHTHOUSE = """
import importlib.util, sys
sys.modules["torchft"] = importlib.util.module_from_spec(importlib.util.find_spec("torchft"))  # skips importing torch
from torchft.coordination import LighthouseServer
server = LighthouseServer("127.0.0.1:{0}", 1, join_timeout_ms=3000, heartbeat_timeout_ms=1500, quorum_tick_ms=50)
input()
"""
RELAY = """
import asyncio

async def pass_on(reader, writer):
    while data := await reader.read(65536):
        writer.write(data)
    writer.close()

async def connected(reader, writer):
    far_reader, far_writer = await asyncio.open_connection("127.0.0.1", {0})
    await asyncio.gather(pass_on(reader, far_writer), pass_on(far_reader, writer))

async def serve():
    await (await asyncio.start_server(connected, "127.0.0.1", {1})).serve_forever()

asyncio.run(serve())
"""


def start_listening_process(program: str, *ports: int) -> subprocess.Popen[bytes]:
    """Start `program` in a subprocess, and return the process once it listens on the last of `ports`."""
    command = [sys.executable, "-c", program.format(*ports)]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    while True:
        with socket.socket() as probe:
            if not probe.connect_ex(("127.0.0.1", ports[-1])):
                return process
        assert process.poll() is None, f"ended with {process.returncode}"
        time.sleep(0.05)


def free_ports() -> list[int]:
    """Return two unused loopback ports."""
    with socket.socket() as one, socket.socket() as other:
        one.bind(("127.0.0.1", 0))
        other.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in (one, other)]


def should_end_outage(outage: str, told: list[dict[str, Any]], begun: float) -> bool:
    """Return whether the simulated outage has lasted long enough.

    An outage of the lighthouse server ends after 2 s, because no averaging round can run during it. An outage of one
    worker ends once the other two workers have completed a round.
    """
    if outage == "the lighthouse dies":
        return time.monotonic() > begun + 2
    return bool(told[-1].get("peers") == 2)


def train_through_outage(rank: int, n: int, outage: str) -> dict[str, Any]:
    """Train until all workers have completed a round together after the outage.

    Return the logged events, the global parameters by round, and the number of lost steps.
    """
    store: Any = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), is_master=False, wait_for_workers=False)
    store = dist.PrefixStore(outage, store)
    if rank == 0:
        ports = free_ports()
        lighthouse, relay = start_listening_process(LIGHTHOUSE, ports[0]), start_listening_process(RELAY, *ports)
        store.set("ports", f"{ports[0]} {ports[1]}")
    port = store.get("ports").decode().split()[rank == 2]  # the last one reaches it through the relay
    if rank == 2:
        store.set("frozen", str(os.getpid()))

    def record_event(event: dict[str, Any]) -> None:
        events.append({**event, "in the outage": store.check(["begun"]) and not store.check(["over"])})

    events: list[dict[str, Any]] = []
    model = torch.nn.Linear(2, 1)
    torch.nn.init.zeros_(model.weight)
    torch.nn.init.zeros_(model.bias)
    crew = pc.lighthouse(f"http://127.0.0.1:{port}", name="abc"[rank], host="127.0.0.1")
    sync = pc.chain(pc.diloco(1, outer=pc.sgd(1.0)), pc.all_to_all_avg())
    rounds = pc.rounds(sync, model, crew, every=0.2, new=True, log=record_event)
    anchors_by_round, steps, begun, over = {}, 0, 0.0, False
    while not store.check([f"done {each}" for each in range(n)]):
        with torch.no_grad():
            model.weight += 1.0 + rank
        rounds.step()
        steps += 1
        time.sleep(0.01)
        together = bool(events) and events[-1].get("peers") == n
        if not store.check([f"done {rank}"]):
            anchors_by_round[rounds.state["step"]] = rounds.state["diloco"]["anchor"]["weight"].tolist()
            if together and store.check(["over"]) and not events[-1]["in the outage"]:
                store.set(f"done {rank}", "")
        if rank == 0 and together and not begun:
            begun = time.monotonic()
            store.set("begun", "")
            if outage == "the lighthouse dies":
                lighthouse.kill()
                lighthouse.wait()
            elif outage == "one cannot reach it":
                relay.send_signal(signal.SIGSTOP)
        if rank == 2 and outage == "one is frozen" and store.check(["begun"]) and not over and not rounds._under_way:
            over = True
            os.kill(os.getpid(), signal.SIGSTOP)
        if rank == 0 and begun and not over and should_end_outage(outage, events, begun):
            over = True
            if outage == "the lighthouse dies":
                lighthouse = start_listening_process(LIGHTHOUSE, ports[0])
            relay.send_signal(signal.SIGCONT)
            os.kill(int(store.get("frozen")), signal.SIGCONT)
            store.set("over", "")
    rounds.close()
    if rank == 0:
        lighthouse.kill()
        relay.kill()
        lighthouse.wait()
        relay.wait()
    merged = sum(event["weight"] for event in events if event["event"] == "round")
    return {"told": events, "bits": anchors_by_round, "lost": steps - merged - rounds._weight}


@pytest.mark.parametrize("outage", ["the lighthouse dies", "one cannot reach it", "one is frozen"])
def test_no_worker_loses_a_step_in_an_outage(outage):
    require_torchft()
    ranks = run(3, train_through_outage, {"outage": outage}, group=False)
    for one, other in itertools.pairwise(ranks):
        common = one["bits"].keys() & other["bits"].keys()
        assert len(common) > 1
        assert all(one["bits"][each] == other["bits"][each] for each in common)
    assert [each["lost"] for each in ranks] == [0, 0, 0]
    if outage == "the lighthouse dies":
        without = [[event["event"] for event in each["told"] if event["in the outage"]] for each in ranks]
        assert all(events.count("round") <= 1 for events in without), without  # one was under way
