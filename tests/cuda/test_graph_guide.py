"""Runs the program of the guide to CUDA graphs, and its two examples, on two nodes of two GPUs."""

import os

import pytest

from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.gpu.placement import find_gpu
from tests.support.pages import DOCS, read_blocks
from tests.support.ranks import BUSY
from tests.support.scripts import EXAMPLES, output_of, script, start

(WHOLE_STEP,) = (block.text for block in read_blocks(DOCS / "gpu.md", "py"))
PROGRAMS = {
    "step": WHOLE_STEP,
    "backward": (EXAMPLES / "cuda_graph_scaler.py").read_text(encoding="utf-8"),
    "accumulation": (EXAMPLES / "cuda_graph_accumulation.py").read_text(encoding="utf-8"),
}
TWO_NODES = """
import os
from tests.gpu.placement import share_gpus_if_few

os.environ.update(GROUP_RANK=str(int(os.environ["RANK"]) // 2), LOCAL_WORLD_SIZE="2")
share_gpus_if_few()
"""
HEAD = "for step in range(32):\n"
ENDINGS = {
    "exception": ("raise OSError('the loader has failed')", "OSError: the loader has failed"),
    "interrupt": ("os.kill(os.getpid(), 2)", "KeyboardInterrupt"),
}


def run_program(rank, n, path):
    os.environ["LOCAL_RANK"] = str(find_gpu(rank))  # the nodes of a test share one machine
    output = script(rank, n, path, [])
    if not HAS_COUNTERS:
        return output, None
    assert read_counters()["nccl communicators alive"] == 0
    return output, read_counters()["graph launches"]


def run_on_two_nodes(program, path):
    path.write_text(program)
    return zip(*run_on_gpus(4, run_program, backend=None, nodes=2, environment=EAGER, path=path), strict=True)


@pytest.mark.parametrize("name", PROGRAMS)
def test_guide_programs_train(name, tmp_path):
    eager = PROGRAMS[name].replace("step == WARMUP_STEPS", "False")
    expected, eager_replays = run_on_two_nodes(eager, tmp_path / "eager.py")
    outputs, replays = run_on_two_nodes(PROGRAMS[name], tmp_path / "train.py")
    assert outputs == expected
    assert all(float(output.split()[1]) < 0.05 for output in outputs)  # from about 0.4
    if HAS_COUNTERS:
        assert max(eager_replays) == 0
        assert min(replays) >= 20


@pytest.mark.parametrize(("name", "ending"), [*((name, "exception") for name in PROGRAMS), ("step", "interrupt")])
def test_torchrun_ends_when_one_rank_fails_between_replays(name, ending, tmp_path):
    statement, message = ENDINGS[ending]
    path = tmp_path / "train.py"
    failure = f"    if (step, dist.get_rank()) == (14, 1): {statement}\n"
    path.write_text(TWO_NODES + PROGRAMS[name].replace(HEAD, HEAD + failure))
    command = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=4", path]
    torchrun = start(*command, GLOO_SOCKET_IFNAME="lo", PYTHONWARNINGS="", **EAGER)
    output = output_of(torchrun, BUSY)
    assert torchrun.returncode == 1
    assert message in output
    assert "stand-in" not in output
