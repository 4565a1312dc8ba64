"""Runs examples/ray_train.py twice for each pipeline, and kills a worker in the second run. `cluster.sh` starts it.

    restarted_job.py FOLDER MODEL PIPELINE...

It writes FOLDER/outcomes.json.
"""

import json
import os
import signal
import sys
import tempfile
from pathlib import Path

import ray
import ray_train
from safetensors.torch import load_file
from transformers import TrainerCallback

STEPS, SAVE_STEPS, KILL_STEP = 8, 4, 6


class Observer(TrainerCallback):
    """Records where each worker begins. If it `kills`, the second worker dies once."""

    def __init__(self, log, kills):
        self.log, self.kills = log, kills

    def on_train_begin(self, args, state, control, **kwargs):
        self.first_step = state.global_step
        with self.log.open("a") as file:
            print(json.dumps([state.global_step, Path(tempfile.gettempdir()).stat().st_ino]), file=file)

    def on_step_begin(self, args, state, control, **kwargs):
        if self.kills and (self.first_step, state.global_step) == (0, KILL_STEP):
            ray.train.get_all_reported_checkpoints()  # waits until Ray has registered the save
            if args.process_index == 1:
                os.kill(os.getpid(), signal.SIGKILL)


def run_job(folder, model, pipeline, *, kills):
    log = Path(tempfile.mkstemp(dir=folder)[1])
    options = {"storage": folder / "storage", "model": model, "sync": pipeline, "steps": STEPS, "length": 32}
    options |= {"save-steps": SAVE_STEPS, "batch-size": 2}
    arguments = ray_train.parse_arguments([__file__, *(f"--{name}={value}" for name, value in options.items())])
    checkpoint = Path(ray_train.fit(arguments, Observer(log, kills)).checkpoint.path, "checkpoint")
    return checkpoint, [json.loads(line) for line in log.read_text().splitlines()]


def compare_runs(folder, model, pipeline):
    whole, _ = run_job(folder, model, pipeline, kills=False)
    restarted, beginnings = run_job(folder, model, pipeline, kills=True)
    expected, weights, initial = (load_file(Path(each, "model.safetensors")) for each in (whole, restarted, model))
    return {
        "first_steps": sorted(step for step, _ in beginnings),
        "disks": len({disk for _, disk in beginnings}),
        "parts": sorted(path.name for path in restarted.glob("ptcollect/*")),
        "distance": max((weights[name] - expected[name]).abs().max().item() for name in expected),
        "change": max((weights[name] - initial[name]).abs().max().item() for name in weights.keys() & initial.keys()),
    }


if __name__ == "__main__":
    ray.init(_node_ip_address="127.0.0.2")
    outcomes = {pipeline: compare_runs(Path(sys.argv[1]), sys.argv[2], pipeline) for pipeline in sys.argv[3:]}
    Path(sys.argv[1], "outcomes.json").write_text(json.dumps(outcomes))
