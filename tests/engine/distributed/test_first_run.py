"""Tests the line that is logged when a pipeline first runs."""

import os
import unittest
from unittest import mock

import torch

import ptcollect as pc
from ptcollect.kernels import library
from tests.support.metered_jobs import WIDTH, Job, build_model
from tests.support.ranks import on_ranks

NAMES = {
    "hook": "DDP hook",
    "hook without module": "DDP hook",
    "plain": "gradient hooks",
    "fsdp": "FSDP2 between shards",
    "hsdp": "FSDP2 between replicas",
}


def capture_log():
    return unittest.TestCase().assertLogs("ptcollect", "INFO")


@on_ranks(2, adapter=tuple(NAMES))
def test_each_adapter_logs_one_line(rank, n, adapter):
    with (
        capture_log() as log,
        mock.patch.dict(os.environ, GROUP_RANK=str(rank), PTCOLLECT_CONNECTIONS="2", PTCOLLECT_SHARED_MEMORY="0"),
    ):
        Job(adapter, "sqrt8").train(3)
    hints = [line for line in log.output if "weights=" in line]  # FSDP2's all-gather sends most of the bytes
    assert adapter == "fsdp" or not hints
    assert [line for line in log.output if line not in hints] == [
        (
            f'INFO:ptcollect:"sqrt8" is running: adapter={NAMES[adapter]}, ranks=2, nodes=2, '
            f"transport=sockets (up to 2 per peer), kernels={'C' if library.is_available() else 'eager'}"
        )
    ]


@on_ranks(2)
def test_calls_and_rounds_log_the_pipeline_of_the_user(rank, n):
    model = build_model()
    model(torch.randn(2, WIDTH)).sum().backward()
    with capture_log() as log:
        for _ in range(2):
            pc.average()(torch.ones(2))
            pc.scale(2.0)(torch.ones(2))
            pc.sync_grads("dense", model)
        Job("ddp", "recipes.diloco(2)").train(4)
    assert [record.getMessage().partition(", transport")[0] for record in log.records] == [
        "average() is running: adapter=direct call, ranks=2, nodes=1",
        '"dense" is running: adapter=sync_grads, ranks=2, nodes=1',
        '"recipes.diloco(2)" is running: adapter=optimizer step, ranks=2, nodes=1',
    ]


@on_ranks(2)
def test_a_new_pipeline_in_every_step_does_not_flood_the_log(rank, n):
    with capture_log() as log:
        for step in range(30):
            pc.chain(pc.scale(1.0 + step), pc.average())(torch.ones(2))
    assert len(log.records) == 16
