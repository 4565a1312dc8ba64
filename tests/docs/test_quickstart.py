"""The quickstart's train.py prints what the page shows, also after each edit that the docs describe."""

import re
import shlex

import pytest

from tests.docs.edits import add_before_loop, paste_in_order, replace_call
from tests.docs.test_front_pages import HOOK, STAGE
from tests.support import ranks
from tests.support.pages import DOCS, read_blocks
from tests.support.platforms import LOOPBACK
from tests.support.scripts import run, script

PAGE = DOCS / "quickstart.md"
TRAIN, ATTACH = (block.text for block in read_blocks(PAGE, "py"))
COMMAND, OUTPUT = (block.text for block in read_blocks(PAGE, "sh", "output"))
INIT, UPDATE = re.findall(r"`([^`]*state = pipeline[^`]*)`", (DOCS / "concepts.md").read_text(encoding="utf-8"))
WITH_FEEDBACK = TRAIN.replace("pc.chain(", "pc.chain(pc.error_feedback(),")
EDITED = {
    "state": add_before_loop(WITH_FEEDBACK.replace('grads = pipeline(grads, missing="zeros")', UPDATE), INIT + "\n"),
    "hook": replace_call(TRAIN, HOOK),
    "stage": add_before_loop(TRAIN, STAGE),
    "hook and stage": paste_in_order(TRAIN, STAGE, HOOK),
    "attach": replace_call(TRAIN, ATTACH),
    "attach to DDP": replace_call(TRAIN, HOOK.splitlines(keepends=True)[0] + ATTACH),
}


def test_the_script_runs_with_the_command_on_the_page(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(TRAIN)
    program, *arguments = shlex.split(COMMAND)
    assert program == "torchrun"
    assert OUTPUT in run("-m", "torch.distributed.run", *arguments, GLOO_SOCKET_IFNAME=LOOPBACK)


@pytest.mark.parametrize("edit", EDITED)
def test_the_script_prints_the_documented_output_after_each_edit_that_the_docs_suggest(edit, tmp_path):
    path = tmp_path / "train.py"
    path.write_text(EDITED[edit])
    assert ranks.run(2, script, {"path": path, "options": ()}, group=False, new=True) == [OUTPUT, ""]
