"""Detects this process's launcher (torchrun, Slurm, ...), to tailor error messages and to detect multi-rank jobs."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import NamedTuple

from ptcollect.errors import PipelineError
from ptcollect.foundation.torch_internals.spawning import has_spawned_peers


class Launcher(NamedTuple):
    """A program that starts ranks."""

    name: str
    markers: tuple[str, ...]
    """Variables of which it sets at least one."""
    placement: str
    """How to start equally many consecutive ranks on each of several machines."""
    numbering: str
    """How to give each rank its ``RANK`` and ``WORLD_SIZE``."""


# Inner launchers come first, because they inherit the variables of outer ones.
_LAUNCHERS = (
    Launcher(
        "torchrun",
        ("TORCHELASTIC_RUN_ID", "GROUP_RANK"),
        "start torchrun on each machine, with --nnodes and the same --nproc-per-node",
        "let torchrun set RANK and WORLD_SIZE",
    ),
    Launcher(
        "Ray",
        ("RAY_RAYLET_PID", "RAY_JOB_ID"),
        "choose Ray's num_workers and resources_per_worker so that the workers fill several equal machines",
        "let Ray's TorchTrainer set RANK and WORLD_SIZE",
    ),
    Launcher(
        "mpirun",
        ("OMPI_COMM_WORLD_SIZE",),
        "give mpirun several hosts and --map-by ppr:N:node",
        "in each process of mpirun, set RANK=$OMPI_COMM_WORLD_RANK and WORLD_SIZE=$OMPI_COMM_WORLD_SIZE",
    ),
    Launcher(
        "mpirun",
        ("MPI_LOCALNRANKS", "MV2_COMM_WORLD_SIZE"),
        "give mpirun several hosts and -ppn N",
        "in each process of mpirun, set RANK=$PMI_RANK and WORLD_SIZE=$PMI_SIZE",
    ),
    Launcher(
        "srun",
        ("SLURM_PROCID", "SLURM_NODEID"),
        "pass --nodes, --ntasks-per-node and --distribution=block to srun",
        "in each task of srun, set RANK=$SLURM_PROCID and WORLD_SIZE=$SLURM_NTASKS",
    ),
)
_ACCELERATE = Launcher(
    "accelerate",
    ("ACCELERATE_DYNAMO_USE_FULLGRAPH",),  # the Trainer sets some of the others by itself
    "run accelerate launch on each machine, with a --num_machines that divides --num_processes",
    "let accelerate launch set RANK and WORLD_SIZE",
)
NO_LAUNCHER = Launcher(
    "no known launcher",
    (),
    "start the same number of consecutive ranks on each of several machines",
    "give each process its own RANK, and all the same WORLD_SIZE",
)
_SIZES = (
    "WORLD_SIZE",
    "OMPI_COMM_WORLD_SIZE",
    "MV2_COMM_WORLD_SIZE",
    "PMI_SIZE",
    "MPI_LOCALNRANKS",
    "SLURM_STEP_NUM_TASKS",
    "SLURM_NTASKS",
)


def find_launcher(environment: Mapping[str, str]) -> Launcher:
    """Return the launcher that has set `environment`.

    >>> find_launcher({"SLURM_NODEID": "0", "OMPI_COMM_WORLD_SIZE": "4"}).name
    'mpirun'
    """
    found = next((each for each in _LAUNCHERS if any(name in environment for name in each.markers)), NO_LAUNCHER)
    # accelerate calls torchrun with options of its own, but leaves the placement to mpirun.
    is_wrapped = found.name == "torchrun" and any(name in environment for name in _ACCELERATE.markers)
    return _ACCELERATE if is_wrapped else found


def refuse_missing_group(fix: str) -> None:
    """Raise if this process, which has no process group, was started as one of several ranks.

    It would otherwise act as the only rank, without an error. `fix` says when to create the group.
    """
    if (name := find_size_variable(os.environ)) is not None:
        sign = f"{name}={os.environ[name]} shows several ranks"
    elif "WORLD_SIZE" not in os.environ and has_spawned_peers():
        sign = "torch.multiprocessing has spawned several ranks"
    else:
        return
    raise PipelineError(
        f"no process group, although {sign}; call torch.distributed.init_process_group(...) {fix}. If this process "
        'runs alone, as an independent trial does, set WORLD_SIZE=1, for example with os.environ["WORLD_SIZE"] = "1"'
    )


def find_size_variable(environment: Mapping[str, str]) -> str | None:
    """Return the name of the innermost launcher's world-size variable if its value exceeds 1, otherwise None.

    >>> find_size_variable({"SLURM_NTASKS": "4"})
    'SLURM_NTASKS'
    >>> find_size_variable({"SLURM_NTASKS": "4", "WORLD_SIZE": "1"})
    """
    name = next((name for name in _SIZES if environment.get(name, "").isdecimal()), None)
    # The script of a Slurm job is one process, but has the job's number of tasks. srun also sets that of the step.
    is_first_task = environment.get("SLURM_PROCID", "0") == "0"
    is_job_script = "SLURM_JOB_ID" in environment and is_first_task
    if name is None or (name == "SLURM_NTASKS" and is_job_script):
        return None
    # `srun --pty` gives only its first task a terminal, so a shell there runs alone. If the other tasks do run the
    # program, they still raise. srun's --mpi=pmi2 sets PMI_SIZE, but so does an mpirun that is started in that shell.
    is_interactive = "SLURM_PTY_PORT" in environment and is_first_task
    is_from_srun = name.startswith("SLURM_") or (name == "PMI_SIZE" and find_launcher(environment).name == "srun")
    if is_interactive and is_from_srun:
        return None
    return name if int(environment[name]) > 1 else None
