"""Runs the commands of docs/jobs.md beside the tools' own, on two CPU ranks and without shims."""

import json
import os
import shlex
import shutil
import socket
import sys
from pathlib import Path

import pytest
import torch
import yaml
from safetensors.torch import load_file
from torch.nn.utils import parameters_to_vector

from benchmarks.jobs.task import FACTORY_OPTIONS, PYTHON_PATH, SWIFT_OPTIONS, SWIFT_PYTHON_PATH, write_task
from tests.support.pages import DOCS, read_blocks
from tests.support.platforms import LOOPBACK
from tests.support.scripts import EXAMPLES, output_of, start

PROGRAMS = Path(sys.executable).parent
FACTORY_COMMAND, SWIFT_COMMAND = (
    block.text for block in read_blocks(DOCS / "jobs.md", "sh") if "job.yaml" in block.text
)
TOOLS = {
    "llama_factory.py": (FACTORY_OPTIONS, PYTHON_PATH, "llamafactory-cli train job.yaml", FACTORY_COMMAND),
    "swift_plugin.py": (SWIFT_OPTIONS, SWIFT_PYTHON_PATH, "swift sft job.yaml", SWIFT_COMMAND),
}


def run_command(command, environment):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = str(probe.getsockname()[1])
    launch = {"FORCE_TORCHRUN": "1", "NPROC_PER_NODE": "2", "MASTER_PORT": port, "PET_MASTER_PORT": port}
    program, *arguments = shlex.split(command)
    script = [] if program == "python" else [PROGRAMS / program]
    process = start(*script, *arguments, **environment, **launch)
    output = output_of(process)
    assert process.returncode == 0, output


def read_weights(folder):
    return parameters_to_vector(load_file(folder / "model.safetensors").values())


@pytest.mark.timeout(900)
@pytest.mark.parametrize("example", TOOLS)
def test_the_documented_command_compresses_and_trains_like_the_tool(example, tmp_path, monkeypatch):
    options, python_path, stock_command, command = TOOLS[example]
    environment = write_task(tmp_path)
    environment |= {"PYTHONPATH": python_path, "PYTHONWARNINGS": "", "GLOO_SOCKET_IFNAME": LOOPBACK}
    monkeypatch.setenv("PATH", str(PROGRAMS), prepend=os.pathsep)
    launched_command = f"python -m ptcollect run --no-compare sqrt8 -- {stock_command}"
    for name, line in {"stock": stock_command, "recipe": command, "launched": launched_command}.items():
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        shutil.copy(EXAMPLES / example, example)
        Path("job.yaml").write_text(yaml.safe_dump(options | {"max_steps": 3, "optim": "sgd", "learning_rate": 0.01}))
        run_command(line, environment)

    checkpoint = Path("output", "checkpoint-3")
    initial_weights = read_weights(tmp_path / "task")
    expected, update = (read_weights(tmp_path / name / checkpoint) - initial_weights for name in ("stock", "recipe"))
    assert 0 < (update - expected).norm() / expected.norm() < 0.03
    first_log = json.loads((tmp_path / "recipe" / checkpoint / "trainer_state.json").read_text())["log_history"][0]
    assert first_log["ptcollect/bytes"] == pytest.approx(update.numel(), rel=0.05)
    assert torch.equal(read_weights(tmp_path / "launched" / checkpoint), read_weights(tmp_path / "recipe" / checkpoint))
