"""The integrations in the real frameworks, on several ranks and in one process.

Importing the frameworks takes seconds and changes global state. So one subprocess imports them, forks the ranks and
runs every `check_*` function of the `check_*.py` files; the test reports the outcomes. To run only some:

    python -m tests.integrations.test_frameworks EMPTY_FOLDER [REGEX]
"""

import gc
import importlib
import multiprocessing
import os
import re
import subprocess
import sys
import traceback
import warnings
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest
import torch.distributed as dist

import ptcollect as pc
from ptcollect.interpreters.runtime.threads import disable_preemption
from tests.support.pages import ROOT
from tests.support.platforms import IS_LINUX, LOOPBACK, require_fork

WORLD_SIZES = (2, 4, 1)
"""In this order: the later ones resume from checkpoints of two ranks."""
FAILURES = "failures.txt"
QUICK_CASES = "dense_equals_plain_ddp|checkpoints_of_every_release"


def find_cases(pattern):
    """Return ``{case name: (world size, check function, options)}`` for the cases that match `pattern`."""
    found = {}
    for file in sorted(Path(__file__).parent.glob("check_*.py")):
        module = importlib.import_module(f"tests.integrations.{file.stem}")
        for name, check in vars(module).items():
            for options in getattr(check, "combinations", [{}]) if name.startswith("check_") else ():
                title = f"{file.stem.removeprefix('check_')}.{name.removeprefix('check_')}"
                title += "".join(f",{key}={value}" for key, value in options.items())
                found[title] = getattr(check, "ranks", 2), check, options
    if not IS_LINUX:  # only Linux counts the bytes of a socket
        found = {name: case for name, case in found.items() if not name.startswith("traffic.")}
    return {name: case for name, case in found.items() if re.search(pattern, name)}


def run_rank(index, size, folder, cases):
    """Run `cases` until one fails; after that, the ranks' collectives may no longer match."""
    from accelerate.state import GradientState

    os.chdir(folder)
    disable_preemption()  # gloo's I/O threads would spin on the shared cores
    if size > 1:
        os.environ.update(RANK=str(index), LOCAL_RANK=str(index), WORLD_SIZE=str(size), LOCAL_WORLD_SIZE=str(size))
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")  # accelerate insists; the group exists already
        store = dist.FileStore(str(folder / f"store-{next(iter(cases))}"), size)
        dist.init_process_group("gloo", store=store, rank=index, world_size=size, timeout=timedelta(seconds=60))
    # ptcollect attributes its warnings to the caller's line, so only the frameworks' own are ignored.
    warnings.simplefilter("error")
    warnings.filterwarnings("ignore", module=r"(accelerate|(pytorch_)?lightning\w*|torch|transformers)\b")
    for name, (_, check, options) in cases.items():
        outcome = folder / f"{name}.{index}"
        outcome.write_text("did not finish")
        GradientState._reset_state()  # it follows the previous case's data loader until that is collected
        try:
            check(folder=folder / name, **options)
            if size > 1:
                dist.barrier()
        except BaseException:  # neither pytest's failures nor those of torch.distributed.checkpoint are an Exception
            outcome.write_text(traceback.format_exc())
            return
        outcome.write_text("passed")


def run_cases(size, folder, cases):
    """Run `cases` in `size` forked processes. If a case fails, start new processes for the remaining cases."""
    context = multiprocessing.get_context("fork")
    while cases:
        processes = [context.Process(target=run_rank, args=(index, size, folder, cases)) for index in range(size)]
        for process in processes:
            process.start()
        for process in processes:
            process.join(900)
            process.kill()
        left = {name: case for name, case in cases.items() if not (folder / f"{name}.0").exists()}
        cases = left if len(left) < len(cases) else {}


def main(folder, pattern=""):
    os.environ.update(GLOO_SOCKET_IFNAME=LOOPBACK, HF_HUB_OFFLINE="1")
    gc.set_threshold(50_000)
    for name in ("accelerate", "lightning", "transformers"):
        assert name == "transformers" or name not in sys.modules
        getattr(pc.integrations, name)
    folder, cases = Path(folder).resolve(), find_cases(pattern)
    assert {size for size, _, _ in cases.values()} <= set(WORLD_SIZES)
    folder.mkdir(exist_ok=True)
    gc.freeze()  # the frameworks collect garbage often
    for size in WORLD_SIZES:
        selected = {name: case for name, case in cases.items() if case[0] == size}
        on_sockets = {name: case for name, case in selected.items() if not getattr(case[1], "shared_memory", True)}
        run_cases(size, folder, {name: case for name, case in selected.items() if name not in on_sockets})
        with mock.patch.dict(os.environ, PTCOLLECT_SHARED_MEMORY="0"):  # a group keeps the transport that it began with
            run_cases(size, folder, on_sockets)
    files = [folder / f"{name}.{index}" for name, (size, _, _) in cases.items() for index in range(size)]
    texts = {file.name: file.read_text() if file.exists() else "did not start" for file in files}
    failures = [f"--- {name}\n{text}" for name, text in texts.items() if text != "passed"]
    (folder / FAILURES).write_text("\n".join(failures))
    print(f"{len(cases)} cases, with {len(failures)} failures on their ranks; see {folder / FAILURES}")


@pytest.mark.timeout(1200)  # it runs about 270 cases
def test_all_trainer_lightning_and_accelerate_checks_pass(tmp_path, pytestconfig):
    require_fork()
    pattern = QUICK_CASES if pytestconfig.getoption("selection") else ""
    subprocess.run([sys.executable, "-m", __name__, tmp_path, pattern], cwd=ROOT, check=True)
    if failures := (tmp_path / FAILURES).read_text():
        pytest.fail(failures, pytrace=False)


if __name__ == "__main__":
    main(*sys.argv[1:])
