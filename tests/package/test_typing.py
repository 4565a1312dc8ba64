"""What type checkers, and with them editors, know of reducers."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from mypy import api

ROOT = Path(__file__).parents[2]

OWN = """
from torch import Tensor
import ptcollect as pc

@pc.reducer
async def hops_avg(x: Tensor, comm: pc.Comm, hops: int = 1, *, exact: bool = False) -> Tensor:
    return x

@pc.reducer(consensus=False)
async def mine(x: Tensor, comm: pc.Comm) -> Tensor:
    return x

state: pc.State = pc.chain(hops_avg(), mine()).init({})
"""


def test_reducers_are_called_as_they_are_declared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(ROOT)  # where mypy's settings and its cache are
    monkeypatch.setenv("MYPYPATH", str(ROOT))
    right = (
        "hops_avg(2, exact=True)",
        "hops_avg(hops=3)",
        'hops_avg(2, axis="node")',
        "mine()",
        'pc.ring_reduce("sum", axis="node")',
        "pc.broadcast(1)",
        'pc.gossip_avg("ring", step_size=0.5)',
    )
    wrong = ('hops_avg("2")', "hops_avg(hop=2)", "hops_avg(2, True)", "mine(1)", 'pc.ring_reduce(op="max")')
    program = tmp_path / "program.py"
    program.write_text(OWN + "\n".join(right + wrong))
    printed, problems, _ = api.run([str(program)])
    assert not problems
    first = program.read_text().splitlines().index(wrong[0]) + 1
    found = {int(line) for line in re.findall(r"program\.py:(\d+): error", printed)}
    assert found == set(range(first, first + len(wrong))), printed
