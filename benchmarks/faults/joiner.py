"""Time until a newly joined worker contributes: a 100 MB model at 100 Mbit/s, with an outer step every 5 seconds.

One worker is already training. The clock starts when the new worker calls `pc.rounds`, and stops after the first outer
step that includes the new worker's update. The lighthouse server has its default timeouts; a step is a sleep of 0.25 s
and a fixed update. Needs root.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from pathlib import Path

import torch

import ptcollect as pc
from benchmarks import RESULTS_DIR, netlab
from benchmarks.harness.figures import machine

CASES = [("recipes.sparse_loco(1)", None), ("recipes.diloco(1)", None), ("recipes.diloco(1)", "with a token")]


def run_rank(pipeline: str, token: str | None, folder: Path) -> None:
    from torchft.coordination import LighthouseServer

    first, head = os.environ["RANK"] == "0", f"{os.environ['MASTER_ADDR']}:29510"
    running, result = folder / "running", folder / "result.json"
    model = torch.nn.Sequential(*[torch.nn.Linear(1000, 1000, bias=False) for _ in range(25)])
    update, events = 1e-4 * torch.randn(1000, 1000), []
    server = LighthouseServer(head, 1, join_timeout_ms=60_000) if first else None
    while not first and not running.exists():
        time.sleep(0.01)
    began = time.monotonic()
    crew = pc.lighthouse(f"http://{head}", token=token)
    rounds = pc.rounds(pc.parse(pipeline), model, crew, every=5.0, new=first, log=events.append)
    joined = time.monotonic() - began
    running.touch()
    while not (events[-1].get("peers") == 2 and events[-1]["event"] == "round" and events[-1]["weight"]):
        time.sleep(0.25)
        for parameter in model.parameters():
            parameter.data += update
        rounds.step()
    if server is None:
        figures = {
            "seconds until it contributes": time.monotonic() - began,
            "seconds until it trains": joined,
            "seconds of the round": events[-1]["seconds"],
            "downloads": sum(event["event"] == "joined" for event in events),
            "bytes": max(event.get("total", 0) for event in events),
        }
        result.write_text(json.dumps(figures))
    rounds.close()


def main() -> None:
    if "RANK" in os.environ:
        run_rank(*CASES[int(sys.argv[1])], Path(sys.argv[2]))
        return
    argparse.ArgumentParser(description=__doc__).parse_args()
    results = {"machine": machine("machine"), "rows": []}
    for number, (pipeline, token) in enumerate(CASES):
        with tempfile.TemporaryDirectory() as folder:
            command = [sys.executable, "-m", __spec__.name, str(number), folder]
            netlab.run_ranks(command, 2, "100mbit", 120, {"RUST_LOG": "error"})
            row = {"pipeline": pipeline, "token": bool(token), **json.loads(Path(folder, "result.json").read_text())}
        print(row, flush=True)
        results["rows"].append(row)
    (RESULTS_DIR / "joiner.json").write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
