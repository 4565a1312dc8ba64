"""Shared pytest hooks and fixtures. Tests marked `on_ranks` run in several processes; see support/ranks.py."""

from __future__ import annotations

import atexit
import gc
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # DDP's advice on find_unused_parameters and create_graph
os.environ.setdefault("KINETO_LOG_LEVEL", "99")  # the profiler of builds with CUDA looks for a GPU
# Each connection to a TCPStore makes a reverse DNS lookup. glibc repeats a lost one after 5 s, which exceeds the
# short timeouts of some tests.
os.environ.setdefault("RES_OPTIONS", "timeout:1")
# Tensors here are tiny, and a second thread only waits: a QR of 6 x 2 took 0.02 ms on one, 3 ms on two busy cores.
os.environ["OMP_NUM_THREADS"] = "1"
os.environ["PTCOLLECT_TOKEN"] = "token of the tests"  # or `lighthouse` would create one in the user's home
# The CPU suite forks after torch has looked for GPUs, and the frameworks would choose one by themselves.
if os.environ.get("GPU_TESTS_ON") != "cuda":
    os.environ["CUDA_VISIBLE_DEVICES"] = "-1"
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"  # or a CUDA build makes `spmd` import torch again on each rank

import torch

from ptcollect.engine.call.caller import AUXILIARY
from ptcollect.engine.distributed.process_groups import used_group
from tests.cuda.standins import library
from tests.support import changed, ranks, records, releases, scheduling, seconds, selection
from tests.support.platforms import needs_hash_store, needs_shared_memory

SECTION = "stand-ins" if library.IS_ACTIVE else "cpu"
SECONDS = seconds.read_seconds(SECTION)
SELECTIONS = {
    "quick": selection.QUICK,
    "ci": selection.CI_ON_STANDINS if library.IS_ACTIVE else selection.CI,
    "oldest": selection.OLDEST,
}


def pytest_addoption(parser: pytest.Parser) -> None:
    for name in SELECTIONS:
        text = "run only this selection of tests/support/selection.py"
        parser.addoption(f"--{name}", dest="selection", action="store_const", const=name, help=text)
    parser.addoption("--renew-seconds", action="store_true", help="measure the tests for tests/support/seconds.json")
    parser.addoption("--record", type=Path, metavar="FILE", help="append each test's seconds and outcome to FILE")
    parser.addoption("--passed-in", type=Path, metavar="FILE", help="leave out what has passed in this --record")


@pytest.hookimpl(trylast=True)  # after pytest has made its factory of temporary folders
def pytest_configure(config: pytest.Config) -> None:
    gc.set_threshold(50_000)  # the default of 700 collects far too often
    config.addinivalue_line("markers", "on_ranks: see `on_ranks` in support/ranks.py")
    config.addinivalue_line("markers", "emulation: checks more on the emulated device than on the stand-in GPUs")
    config.addinivalue_line("markers", "counts_as(name): the cases with this name are selected like one function")
    if config.getoption("renew_seconds"):
        from tests.support.stopwatch import Stopwatch  # a GPU machine may lack psutil

        config.pluginmanager.register(Stopwatch(SECTION))
    # Libraries choose their folders on import. They would write to HOME or the checkout, or leave files in /tmp.
    for name in ("TMPDIR", "MPLCONFIGDIR", "HF_HOME", "HYPOTHESIS_STORAGE_DIRECTORY", "TORCHINDUCTOR_CACHE_DIR"):
        os.environ[name] = str(config._tmp_path_factory.mktemp(name.lower()))
    os.environ["TORCH_FR_DUMP_TEMP_FILE"] = str(Path(os.environ["TMPDIR"], "trace"))  # of an error of NCCL
    tempfile.tempdir = None  # it has cached the previous TMPDIR
    if library.IS_ACTIVE:  # a log for each worker
        os.environ["STANDIN_LOG"] = str(config._tmp_path_factory.mktemp("standins") / "findings")


@pytest.hookimpl(optionalhook=True, wrapper=True)
def pytest_xdist_auto_num_workers() -> Iterator[None]:
    """Add a worker for the tests that mostly wait, which would otherwise leave a core idle."""
    return (yield) + 1


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> scheduling.Scheduler | None:
    return scheduling.Scheduler(config, log) if config.getoption("dist") == "loadfile" else None


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    # CI imports every file, because any of them may get further cases.
    if config.getoption("selection") in ("quick", "oldest") and collection_path.suffix == ".py":
        file = collection_path.relative_to(Path(__file__).parent).as_posix()
        is_needed = selection.needs_file(file, SELECTIONS[config.getoption("selection")], SECONDS)
        return None if is_needed else True  # False would overrule --ignore
    return None


def pytest_collection_modifyitems(items: list[pytest.Item], config: pytest.Config) -> None:
    collected = set(items)
    names_a_test = any("::" in argument for argument in config.args)
    if (name := config.getoption("selection")) and not names_a_test:
        recent = changed.list_recent_tests() if name == "ci" else ()
        items[:] = selection.select_tests(items, SELECTIONS[name], SECONDS, recent)
    if record := config.getoption("passed_in"):
        repeated = records.find_repeated(items, record)
        items[:] = [item for item in items if item not in repeated]
    if dropped := collected.difference(items):
        config.hook.pytest_deselected(items=list(dropped))
    items.sort(key=scheduling.find_priority)
    for item in items:
        if isinstance(item, pytest.DoctestItem) and "HashStore" in (item.dtest.docstring or ""):
            item.add_marker(needs_hash_store)
        if isinstance(item, pytest.DoctestItem) and "fully_shard(" in (item.dtest.docstring or ""):
            item.add_marker(releases.needs_fsdp2)  # a failure would leave its process group behind


def pytest_collection_finish(session: pytest.Session) -> None:
    gc.freeze()  # otherwise every full collection visits all of torch and thousands of test items
    atexit.register(gc.unfreeze)  # or Triton reports its frozen objects as leaks
    ranks.prepare()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    reports = [report for reports in terminalreporter.stats.values() for report in reports]
    is_worker = hasattr(config, "workerinput")  # xdist's main process gets the reports of all workers
    if config.getoption("record") and not is_worker:
        records.append_reports(config.getoption("record"), reports)


def pytest_sessionfinish(session: pytest.Session) -> None:
    ranks.close()


@pytest.fixture(scope="module", autouse=True)
def _freeze_survivors() -> Iterator[None]:
    """Call `gc.freeze()` after each test module, so that later garbage collections do not take seconds."""
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def _replace_ranks() -> Iterator[None]:
    """Give each test module new ranks, because the order of a worker's modules differs between runs."""
    yield
    ranks.discard_all()


def pytest_runtest_setup() -> None:
    torch.default_generator.manual_seed(0)  # independent of earlier tests


def pytest_runtest_protocol() -> None:
    """Clear ptcollect's record of destroyed process groups before each test.

    This hook is used because, unlike pytest's setup hook, it also runs for doctests.
    """
    used_group.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Iterator[None]:
    """Fail a test if the stand-in (emulated) GPUs have logged a problem in any of its processes."""
    if not library.IS_ACTIVE:
        return (yield)
    log = Path(os.environ["STANDIN_LOG"])
    log.write_text("")
    result = yield
    if text := log.read_text():
        pytest.fail(text, pytrace=False)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """Report a test as skipped if it fails on a feature that this release of torch lacks."""
    report = yield
    if report.failed and (reason := releases.find_excluded_feature(report.longreprtext)):
        report.outcome, report.longrepr = "skipped", (str(item.path), item.location[1], reason)
    return report


@pytest.fixture
def rank() -> None:
    """Declare the `rank` argument for pytest; `on_ranks` passes the real value in each process."""


@pytest.fixture(params=["gloo", pytest.param("shared memory", marks=needs_shared_memory)])
def _both_transports(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test on both gloo and shared memory. Ranks on one host would otherwise never use gloo."""
    monkeypatch.setenv(ranks.SHARED_MEMORY, str(int(request.param != "gloo")))


@pytest.fixture
def _transports_in_turn(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Alternate between the shared-memory and gloo transports across the parametrized cases of a multi-rank test.

    A test with only one case should use the `_both_transports` fixture to cover both transports.
    """
    if request.node.get_closest_marker("on_ranks") and "_both_transports" not in request.fixturenames:
        monkeypatch.setenv(ranks.SHARED_MEMORY, str(1 - request.node.callspec.indices["n"] % 2))


@pytest.fixture
def _reused_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    """See `reuses_ranks` in gpu/devices.py."""
    monkeypatch.setenv(ranks.REUSE_RANKS, "1")


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    marker = pyfuncitem.get_closest_marker("on_ranks")
    if marker is None:
        return None
    arguments: dict[str, Any] = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
    n, _ = arguments.pop("n"), arguments.pop("rank")
    ranks.run(n, pyfuncitem.function, arguments, **marker.kwargs)
    return True


@pytest.fixture
def as_adapter(monkeypatch):
    """Let `simulate` round the means of integers, as the calls of the adapters do."""
    monkeypatch.setattr("ptcollect.engine.simulation.simulate.FOR_USER", AUXILIARY)
