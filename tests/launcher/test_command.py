"""The command line of ``python -m ptcollect run``, and what it does to the interpreters of a job."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ptcollect.__main__ import main
from ptcollect.launcher.startup import sitecustomize
from tests.launcher.launches import launch_with, list_lines
from tests.support.pages import DOCS, ROOT
from tests.support.platforms import needs_linux, needs_posix
from tests.support.scripts import HANG_SECONDS

pytestmark = needs_posix

STARTUP = str(Path(sitecustomize.__file__).parent)


@pytest.fixture
def refuse(monkeypatch, capsys):
    """Return a function that returns the exit code and the message of a command line that starts nothing."""

    def run(*arguments):
        monkeypatch.setattr(sys, "argv", ["ptcollect", "run", *arguments])
        monkeypatch.setattr(os, "execvpe", lambda *_: pytest.fail("the command has started"))
        for package in ("typer", "rich"):  # it needs no extra
            monkeypatch.setitem(sys.modules, package, None)
        with pytest.raises(SystemExit, match=r"\d") as raised:
            main()
        return raised.value.code, " ".join("".join(capsys.readouterr()).split())

    return run


@pytest.mark.parametrize(
    ("pipeline", "message"),
    [
        ("sqrt9", "such as dense, bf16, fp16, sqrt4, sqrt5, sqrt8, got the unknown name 'sqrt9'"),
        ("int8", "keeps state that the job's checkpoints would lack; .* docs/jobs.md"),
        ("recipes.diloco(20)", "averages the weights; .* docs/local_sgd.md"),
        ("hierarchical", "names the dims of a mesh; see docs/meshes.md"),
        ("scale(2.0)", "leaves the ranks with different gradients"),
        ("bucketize()", "has no reducer"),
        ("chain(bucketize(", "cannot parse"),
    ],
)
def test_an_unfit_pipeline_is_refused_before_the_command_starts(refuse, pipeline, message):
    code, output = refuse(pipeline, "--", sys.executable)
    assert code == 2
    assert re.search(message, output)
    assert all((DOCS / page).exists() for page in re.findall(r"docs/(\w+\.md)", output))


@pytest.mark.parametrize(
    ("arguments", "expected_code", "message"),
    [
        (["sqrt8"], 2, "expected -- and the job's command"),
        (["sqrt8", "--"], 2, "expected -- and the job's command"),
        (["sqrt8", "torchrun", "--nproc-per-node", "2"], 2, "expected -- and the job's command"),
        (["--", "torchrun"], 2, "required: PIPELINE"),
        (["sqrt8", "--no-comparison", "--", "torchrun"], 2, "got also --no-comparison"),
        (["sqrt8", "--", "no-such-program"], 127, "command not found: 'no-such-program'; check its name"),
        (["sqrt8", "--", "torchrun train.py"], 127, "do not quote the whole command"),
        (["sqrt8", "--", __file__], 126, "not an executable program; put python or torchrun before a script"),
        (["--help"], 0, "--no-compare"),
    ],
)
def test_a_mistaken_command_line_is_explained(refuse, arguments, expected_code, message):
    code, output = refuse(*arguments)
    assert code == expected_code
    assert message in output


def start_command(*command, **environment):
    options = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    environment = os.environ | {"PYTHONPATH": str(ROOT)} | environment
    launch = [sys.executable, "-m", "ptcollect", "run", "sqrt8", "--", *command]
    return subprocess.Popen(launch, env=environment, text=True, start_new_session=True, **options)


JOB = """
import json, os, signal, sys, sitecustomize
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGTERM])
heavy = sorted({"torch", "ptcollect"} & sys.modules.keys())
on_path = [entry for entry in sys.path if entry.endswith("startup")]
print(json.dumps([sys.argv[1:], input(), os.getpid(), sitecustomize.OWNER, heavy, on_path]), flush=True)
print(signal.sigwait([signal.SIGUSR1]).name, signal.sigwait([signal.SIGTERM]).name, file=sys.stderr)
sys.exit(7)
"""


def test_the_job_gets_its_arguments_streams_and_signals_and_returns_its_exit_code(tmp_path):
    folder, temporary = tmp_path / "my jobs", tmp_path / "temporary files"
    folder.mkdir()
    temporary.mkdir()
    (folder / "sitecustomize.py").write_text("OWNER = 'the user'")
    (folder / "the job.py").write_text(JOB)
    (folder / "my python").symlink_to(os.path.realpath(sys.executable))
    arguments = ["--help", "--", "two words", "", "$HOME"]
    environment = {"PYTHONPATH": f"{folder}{os.pathsep}{ROOT}", "TMPDIR": str(temporary)}
    with start_command(folder / "my python", folder / "the job.py", *arguments, **environment) as process:
        process.stdin.write("typed\n")
        process.stdin.flush()
        line = process.stdout.readline()
        process.send_signal(signal.SIGUSR1)
        os.killpg(process.pid, signal.SIGTERM)
        rest, errors = process.communicate(timeout=HANG_SECONDS)
    assert json.loads(line) == [arguments, "typed", process.pid, "the user", [], []]
    assert (rest, process.returncode) == ("", 7)
    assert errors == f"SIGUSR1 SIGTERM\nptcollect: {sitecustomize.NEVER_USED}\n"
    assert not list(temporary.glob("ptcollect*"))


def test_a_command_that_reaches_no_python_says_so_and_may_die_of_a_signal():
    process = start_command("sh", "-c", '"$0" -I -c pass; kill -PIPE $$', sys.executable)
    _, errors = process.communicate(timeout=HANG_SECONDS)
    assert process.returncode == -signal.SIGPIPE
    assert list_lines(errors) == [sitecustomize.NEVER_USED]


@needs_linux("the affinity of a process")
def test_the_job_keeps_its_cores_and_its_daemon_keeps_no_stream_open():
    script = 'sleep 3600 <&- >&- 2>&- & "$0" -I -c "import os; print(sorted(os.sched_getaffinity(0)))"'
    with start_command("sh", "-c", script, sys.executable, OMP_PROC_BIND="true") as process:
        try:
            process.wait(HANG_SECONDS)
            output, errors = process.communicate(timeout=HANG_SECONDS)
        finally:
            os.killpg(process.pid, signal.SIGKILL)
    assert output == f"{sorted(os.sched_getaffinity(0))}\n"
    assert list_lines(errors) == [sitecustomize.NEVER_USED]


def run_interpreter(program, *paths, options=()):
    """Run `program` as a child of a launched job would."""
    environment = os.environ | launch_with("sqrt8", compares=True)
    environment["PYTHONPATH"] = os.pathsep.join([STARTUP, *map(str, paths)])
    command = [sys.executable, *options, "-c", program]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=HANG_SECONDS, check=True)


def test_a_python_without_torch_imports_almost_nothing():
    program = "import sys; print(*sys.modules)"
    plain = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    added = set(run_interpreter(program).stdout.split()) - set(plain.stdout.split())
    assert added <= {"sitecustomize", "atexit", "__future__"}


def test_an_error_in_the_users_sitecustomize_is_shown_as_without_the_command(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import no_such_module")
    assert "No module named 'no_such_module'" in run_interpreter("pass", tmp_path).stderr


WITHOUT_PTCOLLECT = """
import importlib.util, sys
sys.modules["ptcollect"] = None
importlib.util.find_spec("torch")  # libraries look before they import
import torch, torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
for _ in range(2):
    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    ddp(torch.tensor([3.0])).backward()
print(ddp.module.weight.grad.item())
dist.destroy_process_group()
"""


def test_an_environment_without_ptcollect_trains_as_before_and_says_so():
    result = run_interpreter(WITHOUT_PTCOLLECT)
    assert result.stdout == "3.0\n"
    (line,) = list_lines(result.stderr)
    assert re.match("sqrt8 is not used, because .* cannot import ptcollect.* install", line)
