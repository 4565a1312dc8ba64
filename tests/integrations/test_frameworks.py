"""The integrations in the real frameworks, on several ranks and in one process.

Importing the frameworks takes seconds and changes global state. So one subprocess imports them, forks the ranks and
runs the selected cases of the `check_*` functions in the `check_*.py` files; each test reports one case's outcome.

Collection reads the cases' names from case_names.txt, so that it imports no framework. After you add, rename or delete
a case, rewrite that file:

    python -m tests.integrations.test_frameworks
"""

import gc
import importlib
import multiprocessing
import os
import subprocess
import sys
import time
import traceback
import warnings
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest
import torch.distributed as dist

import ptcollect as pc
from ptcollect.engine.distributed.threads import disable_preemption
from tests.support.pages import ROOT
from tests.support.platforms import IS_LINUX, LOOPBACK, require_fork
from tests.support.stopwatch import OWN_SECONDS

WORLD_SIZES = (2, 4, 1)
"""In this order: the later ones resume from checkpoints of two ranks."""
NAMES_FILE = Path(__file__).with_name("case_names.txt")
NAMES = NAMES_FILE.read_text(encoding="utf-8").splitlines()
QUICK_CHECK = "common.dense_equals_plain_ddp,"
SELECTED, FOUND = "selected.txt", "found.txt"
"""The files in which the subprocess gets the names of the cases to run, and returns those of all cases."""

pytestmark = pytest.mark.timeout(1800)  # the first test waits for all selected cases


def find_cases():
    """Return ``{case name: (world size, check function, options)}`` for all cases. This imports the frameworks."""
    found = {}
    for file in sorted(Path(__file__).parent.glob("check_*.py")):
        module = importlib.import_module(f"tests.integrations.{file.stem}")
        for name, check in vars(module).items():
            for options in getattr(check, "combinations", [{}]) if name.startswith("check_") else ():
                title = f"{file.stem.removeprefix('check_')}.{name.removeprefix('check_')}"
                title += "".join(f",{key}={value}" for key, value in options.items())
                found[title] = getattr(check, "ranks", 2), check, options
    return found


def select_cases(cases, names):
    """Return the `cases` that have one of `names`, and those whose folders they read."""
    wanted = set(names) & cases.keys()
    for _, check, options in [cases[name] for name in wanted]:
        if after := getattr(check, "after", None):
            wanted.add(after.format(**options))
    return {name: case for name, case in cases.items() if name in wanted}


def write_names(path, names):
    path.write_text("".join(f"{name}\n" for name in names), encoding="utf-8")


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
        start = time.process_time()
        try:
            check(folder=folder / name, **options)
            if size > 1:
                dist.barrier()
        except BaseException:  # neither pytest's failures nor those of torch.distributed.checkpoint are an Exception
            outcome.write_text(traceback.format_exc())
            return
        outcome.write_text("passed")
        (folder / f"{name}.{index}.seconds").write_text(str(time.process_time() - start))


def run_cases(size, folder, cases):
    """Run `cases` in `size` forked processes. If a case fails, start new processes for the remaining cases."""
    context = multiprocessing.get_context("fork")
    while cases:
        processes = [context.Process(target=run_rank, args=(index, size, folder, cases)) for index in range(size)]
        for process in processes:
            process.start()
        for process in processes:
            process.join(1500)
            process.kill()
        left = {name: case for name, case in cases.items() if not (folder / f"{name}.0").exists()}
        cases = left if len(left) < len(cases) else {}


def main(folder):
    os.environ.update(GLOO_SOCKET_IFNAME=LOOPBACK, HF_HUB_OFFLINE="1")
    gc.set_threshold(50_000)
    for name in ("accelerate", "lightning", "transformers"):
        assert name == "transformers" or name not in sys.modules
        getattr(pc.integrations, name)
    found = find_cases()
    write_names(folder / FOUND, found)
    cases = select_cases(found, (folder / SELECTED).read_text(encoding="utf-8").splitlines())
    assert {size for size, _, _ in found.values()} <= set(WORLD_SIZES)
    gc.freeze()  # the frameworks collect garbage often
    for size in WORLD_SIZES:
        selected = {name: case for name, case in cases.items() if case[0] == size}
        on_sockets = {name: case for name, case in selected.items() if not getattr(case[1], "shared_memory", True)}
        run_cases(size, folder, {name: case for name, case in selected.items() if name not in on_sockets})
        with mock.patch.dict(os.environ, PTCOLLECT_SHARED_MEMORY="0"):  # a group keeps the transport that it began with
            run_cases(size, folder, on_sockets)
    for name, (size, _, _) in cases.items():
        for outcome in (folder / f"{name}.{index}" for index in range(size)):
            if not outcome.exists():
                outcome.write_text("did not start")


def can_run(name):
    return IS_LINUX or not name.startswith("traffic.")  # only Linux counts the bytes of a socket


@pytest.fixture(scope="module")
def outcomes(request, tmp_path_factory):
    """Run the cases that this session has selected, and return the folder with a file for each case and rank."""
    require_fork()
    folder = tmp_path_factory.mktemp("frameworks")
    items = [item for item in request.session.items if item.path == request.path]
    write_names(folder / SELECTED, [item.callspec.params["name"] for item in items if hasattr(item, "callspec")])
    subprocess.run([sys.executable, "-m", __name__, folder], cwd=ROOT, check=True)
    return folder


def assert_passed(outcomes, name, record_property):
    files = [outcomes / f"{name}.{index}" for index in range(max(WORLD_SIZES))]
    texts = {index: file.read_text() for index, file in enumerate(files) if file.exists()}
    assert texts, f"there is no such case; rewrite {NAMES_FILE.name}"
    if failures := [f"--- rank {index}\n{text}" for index, text in texts.items() if text != "passed"]:
        pytest.fail("\n".join(failures), pytrace=False)
    record_property(OWN_SECONDS, sum(float((outcomes / f"{name}.{index}.seconds").read_text()) for index in texts))


def mark_by_check(names):
    """Return the parameters for the cases `names`, so that a selection treats each check as a test function."""
    return [pytest.param(name, marks=pytest.mark.counts_as(name.partition(",")[0])) for name in names]


def test_the_file_of_names_lists_every_case(outcomes):
    found = (outcomes / FOUND).read_text(encoding="utf-8").splitlines()
    assert sorted(found) == sorted(NAMES), f"run python -m {__name__}"


@pytest.mark.parametrize("name", [name for name in NAMES if name.startswith(QUICK_CHECK)])
def test_quick_case(outcomes, name, record_property):
    assert_passed(outcomes, name, record_property)


@pytest.mark.parametrize("name", mark_by_check(x for x in NAMES if can_run(x) and not x.startswith(QUICK_CHECK)))
def test_case(outcomes, name, record_property):
    assert_passed(outcomes, name, record_property)


if __name__ == "__main__":
    if sys.argv[1:]:
        main(Path(sys.argv[1]))
    else:
        write_names(NAMES_FILE, find_cases())
