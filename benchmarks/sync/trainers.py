"""Check `attach` and the integrations in six setups: equality with plain DDP, exact resuming, and bytes sent."""

from __future__ import annotations

import argparse
import itertools
import os
import shutil
import tempfile
from pathlib import Path
from typing import Any

import ptcollect as pc
from benchmarks.harness.hooks import launch, save_result
from benchmarks.harness.trainers import PIPELINES, SETUPS, Job, Net, distance, rank, train

WIDTH, SHORT, LONG = 1024, 8, 20


def read_sent_bytes() -> int:
    """Return the bytes that have left through this rank's network interface, headers included."""
    counters = dict(line.strip().split(":") for line in Path("/proc/self/net/dev").read_text().splitlines()[2:])
    return int(counters[os.environ["GLOO_SOCKET_IFNAME"]].split()[8])


def measure_cell(setup: str, pipeline: pc.Pipeline, folder: Path) -> dict[str, Any]:
    options = {"gather": False} if setup == "Lightning" else {}
    sent = {}
    for steps in (SHORT, LONG):  # their difference leaves out the first broadcast, the checkpoint and the final average
        before = read_sent_bytes()
        train(setup, Job(pipeline, folder / str(steps), steps=steps, save_every=steps, width=WIDTH, options=options))
        sent[steps] = read_sent_bytes() - before
    whole = train(setup, Job(pipeline, folder / "whole", width=WIDTH, options=options))
    params = dict(Net(whole).named_parameters())
    plan = pc.plan(pipeline, params, world=2, link=pc.Link("1gbit"))
    planned = plan.bytes[0] / plan.steps
    if setup == "FSDP2" and pipeline.works_on != "parameters":
        # A reduce-scatter is half of an all-reduce. FSDP also sends half of the weights in each of two micro-batches.
        planned = planned / 2 + sum(param.nbytes for param in params.values())
    resumed = train(setup, Job(pipeline, folder / "resumed", whole.folder, width=WIDTH, options=options))
    cell = {
        "pipeline": repr(pipeline),
        "bytes_per_step": (sent[LONG] - sent[SHORT]) / (LONG - SHORT),
        "planned": planned,
        "distance_after_resume": distance(whole.weights, resumed.weights),
    }
    if not pipeline.stateful:
        cell["distance_from_ddp"] = distance(
            whole.weights, train(setup, Job(None, folder / "ddp", width=WIDTH)).weights
        )
    return cell


def measure(folder: str) -> dict[str, Any]:
    os.environ.update(LOCAL_RANK=str(rank()), LOCAL_WORLD_SIZE="2", HF_HUB_OFFLINE="1")
    cells = {}
    for setup, (name, pipeline) in itertools.product(SETUPS, PIPELINES.items()):
        cells[f"{setup}, {name}"] = measure_cell(setup, pipeline, Path(folder, setup, name))
        if rank() == 0:
            shutil.rmtree(Path(folder, setup, name))
    return cells


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    with tempfile.TemporaryDirectory() as folder:
        cells = launch(measure, folder, link="10gbit")  # each rank gets an interface of its own
    save_result("trainers", "2 ranks", {"cells": cells})
    for name, cell in cells.items():
        distances = {key: value for key, value in cell.items() if key.startswith("distance")}
        print(f"{name:30} {cell['bytes_per_step'] / cell['planned']:.3f} of plan, {distances}")
