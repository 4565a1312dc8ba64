"""A real training step runs the functions of design.md's "One call", in the order of its table."""

import os
import re
import sys
import threading
from pathlib import Path
from unittest import mock

import torch
from torch import nn

import ptcollect as pc
from tests.support import ranks
from tests.support.pages import DOCS

PACKAGE = Path(pc.__file__).parent


def list_called_functions(rank, n):
    calls = []

    def record_call(frame, event, _):
        if event == "call":
            calls.append((frame.f_code.co_filename, frame.f_code.co_name))

    model = nn.parallel.DistributedDataParallel(nn.Linear(64, 64))
    with mock.patch.dict(os.environ, PTCOLLECT_KERNELS="0", PTCOLLECT_SHARED_MEMORY="0", PTCOLLECT_CONNECTIONS="1"):
        threading.setprofile(record_call)
        sys.setprofile(record_call)
        pc.attach("sqrt8", model)
        model(torch.full((64,), rank + 1.0)).sum().backward()
        sys.setprofile(None)
        threading.setprofile(None)
    return [call for call in calls if call[0].startswith(str(PACKAGE))]


def test_a_step_follows_the_tour():
    page = (DOCS / "design.md").read_text(encoding="utf-8")
    steps = re.findall(r"^\| \d+ \| `(\S+\.py)` \| `(\S+)` \|", page, flags=re.MULTILINE)
    assert len(steps) > 20
    calls = iter(ranks.run(2, list_called_functions, new=True)[0])
    ranks.discard(2)  # their threads still record
    for file, function in steps:
        *owner, name = function.split(".")
        assert (str(PACKAGE / file), name) in calls, f"{function} in {file} does not follow the step before it"
        assert all(f"class {kind}" in (PACKAGE / file).read_text(encoding="utf-8") for kind in owner)
