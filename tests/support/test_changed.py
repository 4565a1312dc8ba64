"""Test which tests `make test-changed` selects."""

import shutil
import subprocess

import pytest

from tests.support import changed

# Without .py, so that this file does not count as a user of these files.
BELONGING = {
    "mirror": ("ptcollect/adapters/ddp/hook", "tests/adapters"),
    "no mirror": ("ptcollect/errors", "tests/package"),
    "doctests": ("ptcollect/codecs/sqrt8", "ptcollect/codecs/sqrt8.py"),
    "laws": ("ptcollect/codecs/sqrt8", "tests/laws"),
    "random programs": ("ptcollect/transforms/shard", "tests/random_programs"),
    "residuals in place": ("ptcollect/transforms/low_rank", "tests/adapters/test_ddp_reuse.py"),
    "examples": ("ptcollect/adapters/ddp/hook", "tests/examples"),
    "page with a program": ("ptcollect/adapters/ddp/hook", "tests/elastic/test_guide.py"),
    "page with a command": ("ptcollect/commands/plan_table", "tests/docs/test_shell_blocks.py"),
    "page with plan's output": ("ptcollect/engine/simulation/plan", "tests/commands/test_plan_table.py"),
    "test": ("tests/codecs/test_stacks", "tests/codecs/test_stacks.py"),
    "support file": ("tests/support/costs", "tests/laws/test_cost_guard.py"),
    "support file of a support file": ("tests/support/gloo_race", "tests/adapters/test_ddp.py"),
    "conftest": ("tests/elastic/conftest", "tests/elastic"),
}


@pytest.mark.parametrize("rule", BELONGING)
def test_a_changed_file_selects_the_tests_that_belong_to_it(rule):
    name, test = BELONGING[rule]
    assert changed.select_tests([f"{name}.py"])[test].endswith(f" {name}.py")


@pytest.mark.parametrize(
    "name",
    [
        "engine/dispatch",
        "engine/distributed/transports/gloo",
        "engine/call/during_backward",
        "stages/comm/buckets",
        "stages/pipeline_internals",
    ],
)
def test_a_change_to_the_engine_selects_the_laws_ddp_timing_and_random_programs(name):
    folders = {"tests/laws", "tests/random_programs", "tests/timing"}
    ddp_tests = {f"tests/adapters/test_ddp{topic}.py" for topic in ("", "_callers", "_failures", "_reuse", "_state")}
    assert changed.select_tests([f"ptcollect/{name}.py"]).keys() >= folders | ddp_tests


def test_unrelated_and_deleted_tests_are_not_selected():
    selected = changed.select_tests(["ptcollect/commands/plan_table.py", "tests/codecs/test_deleted.py"])
    assert "tests/commands" in selected
    assert not [test for test in selected if test.startswith(("tests/codecs", "tests/commands/", "tests/laws"))]


def test_pytest_does_not_start_if_all_selected_tests_need_another_environment(monkeypatch, capsys):
    monkeypatch.setattr(changed, "list_changed_files", lambda base: ["tests/lora/test_lora.py"])
    monkeypatch.setattr(changed, "find_users", lambda name: [])
    monkeypatch.setattr(subprocess, "run", lambda *arguments, **options: pytest.fail("it has started"))
    assert changed.main("") == 0
    assert "Left to `make test-lora`: tests/lora/test_lora.py" in capsys.readouterr().out


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_changed_files_are_the_uncommitted_ones_and_those_of_the_branchs_commits(tmp_path):
    def git(*arguments):
        settings = ["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", *settings, *arguments], cwd=tmp_path, check=True, capture_output=True)

    def commit(*names):
        for name in names:
            (tmp_path / name).write_text(name, encoding="utf-8")
        git("add", *names)
        git("commit", "-m", "Add files")

    git("init", "-b", "main")
    commit("edited", "unchanged")
    git("branch", "topic")
    commit("later on main")
    git("switch", "topic")
    commit("committed")
    for name in ("edited", "untracked"):
        (tmp_path / name).write_text("new", encoding="utf-8")
    assert changed.list_changed_files("", tmp_path) == ["committed", "edited", "untracked"]
    assert changed.list_changed_files("HEAD", tmp_path) == ["edited", "untracked"]
    git("branch", "pushed")
    git("branch", "--set-upstream-to=pushed")
    assert changed.list_changed_files("", tmp_path) == ["edited", "untracked"]
    with pytest.raises(SystemExit, match="Name a commit with BASE="):
        changed.list_changed_files("missing", tmp_path)
