"""Run the commands of the documentation's shell blocks, with options appended that make them short."""

import os
import runpy
import shlex
import subprocess
import sys
from importlib.metadata import metadata

import pytest

from tests.elastic.test_guide import TWO_MACHINES
from tests.support import ranks
from tests.support.pages import PAGES, ROOT, read_blocks
from tests.support.platforms import needs_posix

COMMANDS = sorted(
    {
        shlex.join(shlex.split(line, comments=True))
        for page in PAGES
        if page.parent.name != "benchmarks"  # those take minutes, or need root
        for block in read_blocks(page, "sh", "bash")
        for line in block.text.replace("\\\n", "").splitlines()
    }
)
RUN_ELSEWHERE = {
    "torchrun --standalone --nproc-per-node 2 train.py",  # in test_quickstart.py
    "python -m ptcollect run sqrt8 -- torchrun --standalone --nproc-per-node 2 train.py",  # in launcher/
    "torchft_lighthouse --bind 127.0.0.1:29510 --min_replicas 1",  # these three on a free port, in test_examples.py
    "python examples/elastic_diloco.py --new",
    "python examples/elastic_diloco.py",
    *(shlex.join(shlex.split(line, comments=True)) for line in TWO_MACHINES),  # in elastic/test_guide.py
    "torchrun --nproc-per-node 2 llama_factory.py job.yaml",  # these two in `make test-tools`
    "swift sft job.yaml --external_plugins swift_plugin.py --callbacks ptcollect",
    # These two with a tiny model, in test_finetune.py and `python -m benchmarks two_nodes`.
    "torchrun --nproc-per-node 2 examples/finetune.py book.txt --sync sqrt8",
    (
        "torchrun --nnodes 2 --node-rank '$NODE' --master-addr '$HOST' --nproc-per-node 2 "
        "examples/finetune.py book.txt --sync 'recipes.diloco(50)' --nodes"
    ),
}
PROGRAMS = {  # appended options, and a part of the output
    "doctor": ("", "ring_reduce"),
    "bench": ("--params 10K --repeats 1 --pipelines int8 --codecs int8 --codec-size 4KiB", "int8"),
    "plan": ("--pipelines dense,int8", "int8"),
    "digits_demo.py": ("--steps 2", "Loss curves: docs/images/"),
    "compressed_digits.py": ("--steps 2", "Picture: docs/images/"),
    "gossip_digits.py": ("--steps 2", "one_peer_exponential"),
}


def run_python(rank, n, arguments, folder):
    """Do what `python *arguments` does in `folder`, in a process that has already imported torch."""
    os.chdir(folder)
    os.environ["COLUMNS"] = "200"
    if "--local" in arguments:  # starts its own ranks
        for name in ("RANK", "WORLD_SIZE", "TORCHELASTIC_USE_AGENT_STORE"):
            del os.environ[name]
    is_module = arguments[0] == "-m"
    sys.argv = arguments[1:] if is_module else [str(ROOT / arguments[0]), *arguments[1:]]
    with (folder / f"output{rank}").open("w") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    try:
        (runpy.run_module if is_module else runpy.run_path)(sys.argv[0], run_name="__main__")
    except SystemExit as error:
        return error.code
    return 0


@needs_posix
@pytest.mark.parametrize("command", [each for each in COMMANDS if each not in RUN_ELSEWHERE])
def test_each_documented_shell_command_succeeds(command, tmp_path):
    match shlex.split(command):
        case ["make", *arguments]:
            subprocess.run(["make", "--dry-run", *arguments], cwd=ROOT, check=True, capture_output=True)
            return
        case ["pip", "install", requirement]:
            assert requirement in [".", *(f".[{extra}]" for extra in metadata("ptcollect").get_all("Provides-Extra"))]
            return
        case ["torchrun", "--nproc-per-node", count, *arguments]:
            n = int(count)
        case ["python", *arguments]:
            n = 1
        case _:
            pytest.fail(f"no test runs {command!r}")
    options, expected = PROGRAMS[arguments[2] if arguments[0] == "-m" else arguments[0].removeprefix("examples/")]
    (tmp_path / "docs" / "images").mkdir(parents=True)
    job = {"arguments": [*arguments, *options.split()], "folder": tmp_path}
    codes = ranks.run(n, run_python, job, group=False, new=True)
    ranks.discard(n)
    output = (tmp_path / "output0").read_text()
    assert not any(codes), output
    assert expected in output
    if "--output" in arguments:
        assert (tmp_path / arguments[arguments.index("--output") + 1]).read_bytes().startswith(b"\x89PNG")
