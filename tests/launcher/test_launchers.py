"""The pipeline reaches the workers of each launcher, which train as with a hand-written `attach`."""

import re
import shlex
import socket
from pathlib import Path

import pytest
import torch

from tests.docs.test_quickstart import ATTACH
from tests.launcher.jobs import Pair
from tests.launcher.launches import ENVIRONMENT, assert_same_weights, list_lines, run_jobs, under_launcher
from tests.support import ranks, scripts
from tests.support.pages import DOCS, read_blocks
from tests.support.platforms import needs_posix

pytestmark = needs_posix

FRAMEWORKS = Path(__file__).with_name("frameworks.py")
LAUNCH = under_launcher("--no-compare", "sqrt8")


def test_the_documented_command_runs_the_quickstart_without_its_line(tmp_path, monkeypatch):
    command = shlex.split(read_blocks(DOCS / "jobs.md", "sh")[0].text)
    assert command[:7] == ["python", "-m", "ptcollect", "run", "sqrt8", "--", "torchrun"]
    edited = ATTACH.replace("round(value, 1)", "value.hex()")
    unedited = re.sub(r".*(import ptcollect|pc\.attach).*", "", edited).replace("handle.no_sync", "model.no_sync")
    (tmp_path / "edited.py").write_text(edited)
    (tmp_path / "train.py").write_text(unedited)
    monkeypatch.chdir(tmp_path)
    expected, _ = ranks.run(2, scripts.script, {"path": tmp_path / "edited.py", "options": ()}, group=False, new=True)
    output = scripts.run(*LAUNCH, "-m", "torch.distributed.run", *command[7:], **ENVIRONMENT)
    assert "0x" in expected
    assert expected in output
    assert len(list_lines(output)) == 1


def test_workers_that_a_script_spawns_get_the_pipeline(tmp_path):
    outcomes = run_jobs(tmp_path, [Pair("unedited", ["plain"])], prefix=LAUNCH, start="spawn")
    outcomes |= run_jobs(tmp_path, [Pair("by_hand", ["plain"], by_hand="sqrt8")])
    assert_same_weights(outcomes["unedited"]["plain"], outcomes["by_hand"]["plain"])


def assert_trains_as_edited(folder, output, names, *, modules):
    for name in names:
        first, second = (torch.load(folder / f"{name}{rank}.pt") for rank in range(2))
        assert all(torch.equal(weights, first[0]) for weights in (*first, *second))
    lines = list_lines(output)
    assert sum(line.startswith("sqrt8 averages") for line in lines) == modules
    assert sum("the job uses ptcollect itself" in line for line in lines) == 1
    assert len(lines) == modules + 1


def test_lightning_with_its_own_launcher(tmp_path):
    pytest.importorskip("lightning")
    output = scripts.run(*LAUNCH, FRAMEWORKS, tmp_path, "lightning", **ENVIRONMENT)
    assert_trains_as_edited(tmp_path, output, ["lightning"], modules=1)


def test_the_trainer_and_accelerate_under_accelerate_launch(tmp_path):
    pytest.importorskip("transformers")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = str(probe.getsockname()[1])
    # With --cpu, accelerate leaves the start of several processes to MPI.
    launch = ("-m", "accelerate.commands.launch", "--multi_gpu", "--num_processes", "2", "--main_process_port", port)
    output = scripts.run(*LAUNCH, *launch, FRAMEWORKS, tmp_path, "trainer", "accelerate", **ENVIRONMENT)
    assert_trains_as_edited(tmp_path, output, ["trainer", "accelerate"], modules=3)
