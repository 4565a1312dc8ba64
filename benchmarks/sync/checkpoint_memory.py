"""Peak memory of rank 0 of 4 while checkpointing error-feedback state, in multiples of the model size. Linux only."""

import json
import re
import tempfile
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp

import ptcollect as pc
from benchmarks import RESULTS_DIR
from benchmarks.harness.figures import machine

SYNC = pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress("int8"), pc.ring_reduce())
LEAF_BYTES, LEAVES = 40 * 10**6, 2  # above malloc's largest threshold for mmap, so that freed memory is not reused


def read_peak():
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])


def measure(folder, gather):
    state = SYNC.init([torch.empty(LEAF_BYTES // 4)] * LEAVES) | {"step": 1}
    for residual in state["error_feedback"]["residual"].values():
        residual.normal_()
    small = SYNC.update(torch.ones(9), SYNC.init(torch.ones(9)))[1]
    dcp.save({"sync": pc.consolidate(SYNC, small)}, checkpoint_id=Path(folder, "warm-up"))
    Path("/proc/self/clear_refs").write_text("5")
    before = read_peak()
    checkpoint = pc.consolidate(SYNC, state, gather=gather)
    peaks = {"consolidate": read_peak()}
    dcp.save({"sync": checkpoint}, checkpoint_id=Path(folder, "checkpoint"))
    peaks["with dcp.save"] = read_peak()
    return {name: round((peak - before) / (LEAF_BYTES * LEAVES), 2) for name, peak in peaks.items()}


def main():
    results = {"machine": machine("machine"), "pipeline": repr(SYNC)}
    for gather in (True, False):
        with tempfile.TemporaryDirectory() as folder:
            results[f"{gather=}"] = pc.spmd(measure, 4, timeout=300)(folder, gather)[0]
        print(f"{gather=}:", results[f"{gather=}"])
    (RESULTS_DIR / "checkpoint_memory.json").write_text(json.dumps(results, indent=1) + "\n")
