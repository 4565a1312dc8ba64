"""The quickstart's train.py, as a loop and with DDP, prints what the page shows."""

import shlex

from tests.support import ranks
from tests.support.pages import DOCS, read_blocks
from tests.support.platforms import LOOPBACK
from tests.support.scripts import run, script

PAGE = DOCS / "quickstart.md"
TRAIN, DDP_LINES = (block.text for block in read_blocks(PAGE, "py"))
OUTPUT = read_blocks(PAGE, "output")[0].text


def test_the_script_runs_with_the_command_on_the_page(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(TRAIN)
    (command,) = (block.text for block in read_blocks(PAGE, "sh") if block.text.startswith("torchrun"))
    assert OUTPUT in run("-m", "torch.distributed.run", *shlex.split(command)[1:], GLOO_SOCKET_IFNAME=LOOPBACK)


def test_the_script_runs_after_the_edits_for_ddp(tmp_path):
    (attach_line,) = (line for line in TRAIN.splitlines() if "pc.attach" in line)
    path = tmp_path / "train.py"
    path.write_text(TRAIN.replace(attach_line, DDP_LINES))
    assert ranks.run(2, script, {"path": path, "options": ()}, group=False, new=True) == [OUTPUT, ""]
