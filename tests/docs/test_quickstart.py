"""The quickstart's program prints what the page shows, also in the variants that the docs describe."""

import re
import shlex

import pytest

from tests.docs.edits import add_before_loop, replace_call, use_direct_call
from tests.docs.test_front_pages import CALL, HOOK, SETUP, STAGE
from tests.support import ranks
from tests.support.pages import DOCS, read_blocks
from tests.support.platforms import LOOPBACK
from tests.support.scripts import run, script

PAGE = DOCS / "quickstart.md"
(ATTACH,) = (block.text for block in read_blocks(PAGE, "py"))
TRAIN = use_direct_call(ATTACH, SETUP, CALL)
COMMAND, OUTPUT = (block.text for block in read_blocks(PAGE, "sh", "output"))
INIT, UPDATE = re.findall(r"`([^`]*state = pipeline[^`]*)`", (DOCS / "concepts.md").read_text(encoding="utf-8"))
WITH_FEEDBACK = TRAIN.replace("pc.chain(", "pc.chain(pc.error_feedback(),")
REGISTER_HOOK = HOOK.partition("for step")[0]
EDITED = {
    "loop": TRAIN,
    "state": add_before_loop(WITH_FEEDBACK.replace('grads = pipeline(grads, missing="zeros")', UPDATE), INIT + "\n"),
    "hook": replace_call(TRAIN, REGISTER_HOOK),
    "stage": add_before_loop(TRAIN, STAGE),
    "hook and stage": replace_call(add_before_loop(TRAIN, STAGE), REGISTER_HOOK),
    "attach": re.sub(r".*DistributedDataParallel.*", "", ATTACH),
    "attach to DDP": ATTACH.replace("handle.no_sync", "model.no_sync"),
}


def test_the_script_runs_with_the_command_on_the_page(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(ATTACH)
    program, *arguments = shlex.split(COMMAND)
    assert program == "torchrun"
    assert OUTPUT in run("-m", "torch.distributed.run", *arguments, GLOO_SOCKET_IFNAME=LOOPBACK)


@pytest.mark.parametrize("edit", EDITED)
def test_the_script_prints_the_documented_output_after_each_edit_that_the_docs_suggest(edit, tmp_path):
    path = tmp_path / "train.py"
    path.write_text(EDITED[edit])
    assert ranks.run(2, script, {"path": path, "options": ()}, group=False, new=True) == [OUTPUT, ""]
