"""One rank of `existing_jobs`. Its argument is a JSON object with the command to run in each folder.

Importing the libraries takes longer than a job, so this process imports them once, and forks for each job.
"""

from __future__ import annotations

import gc
import json
import multiprocessing
import os
import runpy
import sys
from pathlib import Path
from typing import Any

from transformers.trainer import CallbackHandler

from benchmarks.jobs.cpu_shims import allow_bf16, allow_deepspeed, allow_fsdp, read_fsdp_environment
from benchmarks.jobs.meter import Meter


def run_job(folder: str, command: list[str]) -> None:
    """Do what ``python -m *command`` does in `folder`, with the shims and the meter."""
    os.chdir(folder)
    sys.path.insert(0, folder)
    sys.argv = command
    if (config_file := Path("accelerate.yaml")).exists():
        os.environ.update(read_fsdp_environment(config_file))
    record_trainer_steps(Meter())
    with allow_fsdp():
        runpy.run_module(command[0], run_name="__main__")


def record_trainer_steps(meter: Meter) -> None:
    on_log = CallbackHandler.on_log

    def record_and_log(handler: Any, args: Any, state: Any, control: Any, logs: dict[str, float]) -> Any:
        if "loss" in logs:
            meter.record_step(logs["loss"])
        return on_log(handler, args, state, control, logs)

    CallbackHandler.on_log = record_and_log


if __name__ == "__main__":
    allow_deepspeed()
    allow_bf16()
    gc.freeze()  # the tools collect garbage often
    for folder, command in json.loads(sys.argv[1]).items():
        os.environ["MASTER_PORT"] = str(int(os.environ["MASTER_PORT"]) + 1)  # the last job's store may still be open
        process = multiprocessing.get_context("fork").Process(target=run_job, args=(folder, command))
        process.start()
        process.join()
        if process.exitcode:
            sys.exit(f"{command[0]} exited with {process.exitcode} in {folder}")
