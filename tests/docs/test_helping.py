"""The program of docs/planning.md that reads the metrics."""

import re

import pytest

from tests.support.pages import DOCS, read_blocks
from tests.support.platforms import LOOPBACK
from tests.support.scripts import run

PAGE = DOCS / "planning.md"


def test_the_example_prints_the_traffic_of_one_node(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "gain.py").write_text(read_blocks(PAGE, "python")[0].text)
    arguments = re.search(r"`torchrun (.*?)`", PAGE.read_text(encoding="utf-8"))[1].split()
    output = run("-m", "torch.distributed.run", *arguments, GLOO_SOCKET_IFNAME=LOOPBACK)
    metrics = {key: float(value) for key, value in re.findall(r"rank 0: (\w+) = ([\d.]+)", output)}
    assert metrics["bytes"] == pytest.approx(512 * 64, rel=0.05)  # a byte for each element
    assert metrics["compression_ratio"] == pytest.approx(4, rel=0.05)
    assert metrics["bytes_between_nodes"] == 0
