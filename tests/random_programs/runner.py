"""Names the programs of a seed, and runs a program by its name, such as ``real:0:17``: its kind, seed and index."""

import traceback

import pytest

from tests.random_programs import hsdp, local_steps, real_ranks, simulated

# Each kind has a module with `draw(name)` and `check(program)`.
KINDS = {"simulated": simulated, "real": real_ranks, "hsdp": hsdp, "local_steps": local_steps}
PROGRAMS_PER_SEED = {"simulated": 60, "real": 5, "hsdp": 1, "local_steps": 2}


def list_names(kind, seed):
    return [f"{kind}:{seed}:{index}" for index in range(PROGRAMS_PER_SEED[kind])]


def find_failure(name):
    """Run a program. If it fails, return a report that ends with the command that repeats it, and else None."""
    kind = KINDS[name.partition(":")[0]]
    program = kind.draw(name)
    try:
        kind.check(program)
    except (Exception, pytest.fail.Exception):  # `ranks.run` raises the second
        return f"{traceback.format_exc()}\n{program}\nTo repeat it: python -m tests.random_programs --only {name}"
    return None
