"""Runs the code examples of docs/elastic.md, with the host name `head` replaced by a loopback address."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from importlib import metadata
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.elastic.cluster import make_layer
from tests.elastic.test_lighthouse import free_ports
from tests.support.pages import DOCS, ROOT, read_blocks
from tests.support.platforms import needs_posix, require_torchft
from tests.support.ranks import run
from tests.support.resources import wait_until

LOOP, RESUME, ISLAND, PEERS = (block.text for block in read_blocks(DOCS / "elastic.md", "py"))
TWO_MACHINES = read_blocks(DOCS / "elastic.md", "bash")[1].text.replace("\\\n", "").splitlines()


def execute(code, address, **names):
    names |= {"pc": pc, "torch": torch, "sync": pc.recipes.diloco(1)}
    exec(code.replace("http://head:29510", address).replace("head:4711", address), names)
    return names


def test_the_loop_saves_and_resumes(cluster, tmp_path):
    models = make_layer(1.0), make_layer()
    for code, model in zip((LOOP, RESUME), models, strict=True):
        names = {"model": model, "optimizer": torch.optim.SGD(model.parameters(), 0.1), "data": [torch.ones(2, 4)]}
        execute(code, cluster.address, path=tmp_path / "saved.pt", **names)["rounds"].close()
    # One SGD step of 0.2, then Nesterov's first outer step on it.
    torch.testing.assert_close(models[1].weight, torch.full((4, 4), 1 - 0.2 * 0.7 * 1.5))


def run_island_and_peers(rank, n, address):
    rounds = execute(ISLAND, address, model=make_layer())["rounds"]
    rounds.close()
    store = f"127.0.0.1:{os.environ['MASTER_PORT']}"
    mean = execute(PEERS, store, me="ab"[rank], grads=torch.tensor(float(rank)))["grads"]
    dist.barrier()
    return rounds.state["step"], mean.item()


def test_the_replica_group_and_named_peers_examples_run(cluster):
    assert run(2, run_island_and_peers, {"address": cluster.address}) == [(1, 0.5)] * 2


@needs_posix
def test_two_machines_without_a_shared_home_can_follow_the_guide(home):
    require_torchft()
    port = free_ports()[0]
    place = f"127.0.0.1:{port}"
    lighthouse, begin, copy, join = (line.replace("10.0.0.1:29510", place) for line in TWO_MACHINES)
    ssh = f'ssh() {{ cd {home / "second"} && HOME=$PWD sh -c "$2"; }}; '
    # If this environment borrows torchft, the command is among the lender's programs.
    program = next(file for file in metadata.files("torchft") if file.name == "torchft_lighthouse").locate()
    search_path = os.pathsep.join([str(Path(sys.executable).parent), str(program.parent), os.environ["PATH"]])

    def start(command, machine):
        (home / machine).mkdir(exist_ok=True)
        variables = os.environ | {"HOME": str(home / machine), "PATH": search_path}
        options = {"cwd": ROOT, "env": variables, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        process = stack.enter_context(subprocess.Popen(["sh", "-c", command], **options))
        stack.callback(process.kill)
        return process

    def await_line(process, text):
        lines = []
        for line in process.stdout:
            if text in line:
                return
            lines.append(line)
        pytest.fail(f"the process ended without printing {text!r}:\n{''.join(lines)}")

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with ExitStack() as stack:
        start(f"RUST_LOG=error exec {lighthouse}", "first")
        assert wait_until(is_listening, 120)  # on a busy machine, it starts later than a worker waits
        await_line(start(f"exec {begin}", "first"), "'peers': 1")
        await_line(start(f"exec {join}", "second"), f"Its token comes from the file {home / 'second'}")
        assert start(ssh + copy, "first").wait() == 0
        await_line(start(f"exec {join}", "second"), "'peers': 2")
