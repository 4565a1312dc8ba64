"""Runs several workers of an elastic run in one process, with a real torchft lighthouse server on loopback."""

from __future__ import annotations

import time
from types import SimpleNamespace

import torch

import ptcollect as pc
from ptcollect.engine.distributed.threads import in_thread

MEAN = pc.chain(pc.diloco(1, outer=pc.sgd(1.0)), pc.bucketize(), pc.all_to_all_avg())


def make_layer(value=0.0, width=4):
    model = torch.nn.Linear(width, 4, bias=False)
    torch.nn.init.constant_(model.weight, value)
    return model


def list_events(member, kind):
    return [event for event in member.events if event["event"] == kind]


class Cluster:
    def __init__(self, address):
        self.address, self.members = address, []

    def add(self, model, pipeline=MEAN, *, crew=None, **options):
        """Add a worker to the elastic run, and return it once it has joined. Existing workers step in the meantime."""
        member = SimpleNamespace(model=model, events=[], crew=pc.lighthouse(self.address, **(crew or {})))
        options = {"every": 0.0, "log": member.events.append, "new": not self.members, **options}
        joining = in_thread(lambda: pc.rounds(pipeline, model, member.crew, **options), "join")
        self.step_until(joining.done)
        member.rounds = joining.result()
        self.members.append(member)
        return member

    def step_until(self, condition):
        deadline = time.monotonic() + 120
        while not condition():
            assert time.monotonic() < deadline, [member.events[-3:] for member in self.members]
            for member in self.members:
                member.rounds.step(0.0)
            time.sleep(0.005)

    def finish_round(self):
        """Step all workers until they have completed the same round together."""
        while True:
            goal = 1 + max(member.rounds.state["step"] for member in self.members)
            while waiting := [member for member in self.members if member.rounds.state["step"] < goal]:
                for member in waiting:
                    member.rounds.step(0.0)
                time.sleep(0.005)
            if all(member.events[-1].get("peers") == len(self.members) for member in self.members):
                return

    def train_round(self, *updates):
        """Add each worker's update to its parameters, run an equally weighted round, and return the results."""
        self.finish_round()
        for member, update in zip(self.members, updates, strict=True):
            member.model.weight.data += update
            member.rounds.step(1.0)
        self.finish_round()
        return [member.model.weight.mean().item() for member in self.members]
