"""The quickstart's train.py finds the GPUs and trains with NCCL."""

from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.standins.counters import read_counters
from tests.docs.test_quickstart import EDITED, OUTPUT, TRAIN
from tests.support.scripts import script


def run_quickstart(rank: int, n: int, path: Path) -> str:
    with mock.patch.object(dist, "init_process_group", wraps=dist.init_process_group) as init:
        output = script(rank, n, path, [])
    init.assert_called_once_with("nccl", device_id=torch.device("cuda", rank))
    assert read_counters()["nccl launches"] >= 100  # the number of steps
    return output


@pytest.mark.parametrize("program", [TRAIN, EDITED["hook and stage"]], ids=["loop", "hook and stage"])
def test_quickstart_output_on_gpus_matches_the_documented_output(program: str, tmp_path: Path) -> None:
    path = tmp_path / "train.py"
    path.write_text(program)
    assert run_on_gpus(2, run_quickstart, backend=None, environment=EAGER, path=path) == [OUTPUT, ""]
