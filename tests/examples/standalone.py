"""Runs a copy of an example in an empty folder, where it cannot import the other examples."""

import os
import shutil
import sys
import tempfile
from pathlib import Path

from tests.support.ranks import run
from tests.support.scripts import EXAMPLES, script


def run_copy(name, *options, n=2, siblings=()):
    """Run a copy of the example script `name` on `n` ranks, and return its printed output.

    The ranks get torchrun's environment variables. `siblings` names other examples to copy into the same folder.
    """
    arguments = {"name": name, "options": options, "siblings": siblings}
    return "".join(run(n, run_copy_on_rank, arguments, group=False, new=True))


def run_copy_on_rank(rank, n, name, options=(), siblings=()):
    for path in EXAMPLES.glob("*.py"):
        sys.modules.pop(path.stem, None)
    with tempfile.TemporaryDirectory() as folder:
        for file in (name, *siblings):
            shutil.copy(EXAMPLES / file, folder)
        sys.path[:] = [folder, *(entry for entry in sys.path if Path(entry).resolve() != EXAMPLES.resolve())]
        previous_folder = Path.cwd()
        os.chdir(folder)
        try:
            return script(rank, n, Path(folder, name), options)
        finally:
            os.chdir(previous_folder)
