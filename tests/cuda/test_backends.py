"""Tests training, direct calls, subgroups and teardown under each way to initialize NCCL."""

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.foundation.torch_internals.groups import get_device_backend
from tests.cuda.process_groups import EAGER, LAZY_NCCL, LEGACY_NCCL, NCCL2, connect, run_on_gpus
from tests.cuda.standins import findings
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.cuda.training import TOLERANCES, measure_error, train_new_model, train_on_cpu

BOTH = "cpu:gloo,cuda:nccl"
DETAIL = {"TORCH_DISTRIBUTED_DEBUG": "DETAIL"}
SETUPS = {  # the backend, whether it connects eagerly, and the environment
    "nccl": ("nccl", False, {}),
    "nccl, eager": ("nccl", True, {}),
    "unnamed": (None, False, {}),
    "unnamed, eager": (None, True, {}),
    "gloo and nccl": (BOTH, False, {}),
    "gloo": ("gloo", False, {}),
    "nccl2": ("nccl2", False, {}),
    "nccl2, eager": ("nccl2", True, {}),
    "nccl-lazy": ("nccl-lazy", False, {}),
    "nccl-legacy": ("nccl-legacy", False, {}),
    "detail": ("nccl", False, DETAIL),
    "detail, gloo and nccl, eager": (BOTH, True, DETAIL),
    "blocking wait": ("nccl", False, {"TORCH_NCCL_BLOCKING_WAIT": "1", "STANDIN_LAG": "0"}),
    "desync debug": ("nccl", False, {"TORCH_NCCL_DESYNC_DEBUG": "1", "TORCH_NCCL_ENABLE_TIMING": "1"}),
    "non-blocking": ("nccl", False, {}),
}
MARKS = {"nccl2": NCCL2.marks, "nccl-lazy": LAZY_NCCL.marks, "nccl-legacy": LEGACY_NCCL.marks}


def assert_mean(pipeline, group=None):
    tree = {"w": torch.full((5, 7), float(dist.get_rank()), device="cuda"), "one": torch.ones(1, device="cuda")}
    ranks = dist.get_process_group_ranks(group or dist.group.WORLD)
    for result in (pipeline(tree, group=group), pipeline.start(tree, group=group).wait()[0]):
        torch.testing.assert_close(result["w"].cpu(), torch.full((5, 7), sum(ranks) / len(ranks)))
        torch.testing.assert_close(result["one"].cpu(), torch.ones(1))


def assert_mean_in_place():
    """Check that the "dense" pipeline computes the mean when it may overwrite its inputs (``donate=True``).

    The inputs include tensors large enough to be summed in place by grouped all-reduces.
    """
    sizes, mean = (1 << 18, 5, 3, (1 << 18) + 1), (dist.get_world_size() - 1) / 2
    tree = [torch.full((size,), dist.get_rank() + 10.0 * index, device="cuda") for index, size in enumerate(sizes)]
    for index, leaf in enumerate(pc.parse("dense")(tree, donate=True)):
        torch.testing.assert_close(leaf.cpu(), torch.full((sizes[index],), mean + 10.0 * index))


def check_setup(rank, n, setup):
    backend, eager, _ = SETUPS[setup]
    options = {}
    if setup == "non-blocking":
        options["pg_options"] = dist.ProcessGroupNCCL.Options()
        options["pg_options"].config.blocking = 0
        options["timeout"] = None  # torch warns of a timeout beside options
    dist.set_debug_level_from_env()
    connect(backend, eager=eager, **options)
    if backend == "gloo":
        with findings.capture("stray context"):  # in older releases, gloo's own threads create one
            dist.all_reduce(torch.ones(1, device="cuda"))

    expected = train_on_cpu(n, 2)
    for name in ("dense", "int8"):
        assert measure_error(train_new_model("ddp", name, 2), expected) < TOLERANCES[name], name
    assert_mean_in_place()
    for reducer in (pc.ring_reduce(), pc.all_to_all_avg(), pc.all_gather_avg(), pc.all_reduce()):
        assert_mean(reducer)
    if HAS_COUNTERS and setup == "non-blocking":
        assert read_counters()["nccl communicators, non-blocking"] == read_counters()["nccl communicators"]
    pair = dist.new_group([1, 2])
    if rank > 0:
        assert_mean(pc.ring_reduce(), pair)

    if setup.startswith("detail") and torch.__version__ < "2.7":  # torch does not shut down its own wrapped backend
        get_device_backend(dist.group.WORLD, "cuda").wrapped_pg._shutdown()
    dist.destroy_process_group()
    if HAS_COUNTERS:
        counters = read_counters()
        assert counters["nccl communicators alive"] == 0
        assert (counters["nccl launches"] > 0) == (backend != "gloo")


@pytest.mark.parametrize("setup", [pytest.param(name, marks=MARKS.get(SETUPS[name][0], ())) for name in SETUPS])
def test_each_backend_setup_averages_correctly_and_destroys_its_communicators(setup):
    run_on_gpus(3, check_setup, backend=None, environment=EAGER | SETUPS[setup][2], setup=setup)
