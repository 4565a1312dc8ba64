"""Without a process group, a single process acts as a world of one rank."""

import json
import os
import subprocess
import sys
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.support import ranks


def make_calls():
    torch.manual_seed(0)
    model, x = torch.nn.Linear(3, 2), torch.randn(4, 3)
    compressed, diloco = pc.chain(pc.momentum(0.5), pc.parse("int8")), pc.recipes.diloco(2)
    pc.sync_params(pc.broadcast(), model)
    grad_state, param_state = None, pc.sync_params(diloco, model, None)
    for _ in range(3):
        pc.all_gather(model(x), tiled=True, differentiable=True).square().sum().backward()
        grad_state = pc.sync_grads(compressed, model, grad_state, weight=4)
        model.weight.data -= 0.01 * model.weight.grad
        param_state = pc.sync_params(diloco, model, param_state)
    started = pc.chain(pc.shard(), pc.ring_reduce()).start(x).wait()
    return model.state_dict(), grad_state, param_state, started, compressed.update(x, compressed.init(x))


def check_world_of_one(rank, n):
    alone = make_calls()
    assert not dist.is_initialized()
    dist.init_process_group("gloo")
    torch.testing.assert_close(alone, make_calls(), rtol=0, atol=0)
    dist.destroy_process_group()


def test_results_and_state_without_a_group_match_world_size_one():
    ranks.run(1, check_world_of_one, group=False, new=True)


def check_later_group(rank, n):
    with mock.patch.dict(os.environ, WORLD_SIZE="1"):
        assert pc.average()(3**rank) == 3**rank
        dist.init_process_group("gloo", world_size=n, rank=rank)
        assert pc.average()(3**rank) == 2
        dist.destroy_process_group()
        with pytest.raises(pc.PipelineError, match="has been destroyed; make this call before destroy_process_group"):
            pc.average()(3**rank)


def test_a_group_initialized_later_is_used_and_calls_after_its_destruction_raise():
    ranks.run(2, check_later_group, group=False, new=True)


@pytest.mark.parametrize("name", ["WORLD_SIZE", "SLURM_NTASKS", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE"])
def test_calls_without_a_group_raise_if_the_launcher_reports_several_ranks(name, monkeypatch):
    mean, model = pc.average(), torch.nn.Linear(1, 1)
    monkeypatch.setenv(name, "4")
    for call, *args in (
        (mean, 1),
        (mean.start, 1),
        (pc.all_gather, 1),
        (pc.sync_grads, mean, model),
        (pc.sync_params, mean, model),
        (pc.attach, mean, model),
    ):
        with pytest.raises(pc.PipelineError, match=f"{name}=4.*init_process_group.*set WORLD_SIZE=1"):
            call(*args)
    monkeypatch.setenv("WORLD_SIZE", "1")
    assert pc.all_gather(7).tolist() == [7]


JOB = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "4", "SLURM_PROCID": "0"}
SHELL = JOB | {"SLURM_STEP_NUM_TASKS": "4", "SLURM_PTY_PORT": "4000"}


@pytest.mark.parametrize(
    ("variables", "is_alone"),
    [
        pytest.param(JOB, True, id="the script of sbatch"),
        pytest.param({"SLURM_JOB_ID": "7", "SLURM_NTASKS": "4"}, True, id="the shell of salloc"),
        pytest.param(JOB | {"SLURM_STEP_NUM_TASKS": "1"}, True, id="srun -n 1"),
        pytest.param(JOB | {"SLURM_ARRAY_TASK_ID": "3", "SLURM_NTASKS": "1"}, True, id="a job array"),
        pytest.param(JOB | {"SLURM_STEP_NUM_TASKS": "4", "WORLD_SIZE": "1"}, True, id="trials under srun"),
        pytest.param({"OMPI_COMM_WORLD_SIZE": "1"}, True, id="mpirun -n 1"),
        pytest.param({"OMPI_COMM_WORLD_SIZE": "4", "WORLD_SIZE": "1"}, True, id="trials under mpirun"),
        pytest.param(JOB | {"SLURM_STEP_NUM_TASKS": "4"}, False, id="the first task of srun"),
        pytest.param(JOB | {"SLURM_PROCID": "2"}, False, id="another task"),
        pytest.param(SHELL, True, id="the shell of srun --pty"),
        pytest.param(SHELL | {"PMI_SIZE": "4"}, True, id="the shell of srun --pty --mpi=pmi2"),
        pytest.param(SHELL | {"SLURM_PROCID": "2"}, False, id="a task of srun --pty without the terminal"),
        pytest.param(SHELL | {"WORLD_SIZE": "2"}, False, id="torchrun in that shell"),
        pytest.param(SHELL | {"OMPI_COMM_WORLD_SIZE": "2"}, False, id="Open MPI in that shell"),
        pytest.param(SHELL | {"PMI_SIZE": "2", "MPI_LOCALNRANKS": "2"}, False, id="MPICH in that shell"),
    ],
)
def test_attach_and_calls_agree_on_whether_a_process_is_alone(variables, is_alone, monkeypatch):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert use_without_group() == ([2.0] * 3 if is_alone else ["refused"] * 3)


def use_without_group():
    """Return a gradient after each of the three ways to synchronize it."""

    def differentiate(before=lambda model: None, after=lambda model: None):
        model = torch.nn.Linear(1, 1, bias=False)
        before(model)
        model(torch.tensor([2.0])).sum().backward()
        after(model)
        return model.weight.grad.item()

    uses = (
        lambda: pc.average()(2.0),
        lambda: differentiate(before=partial(pc.attach, "dense")),
        lambda: differentiate(after=partial(pc.sync_grads, "dense")),
    )
    results = []
    for use in uses:
        try:
            results.append(use())
        except pc.PipelineError as error:
            results.append("refused" if "no process group, although" in str(error) else str(error))
    return results


def report_uses(index, queue, variables):
    os.environ.update(variables)
    queue.put(use_without_group())


SPAWN = """
import json, multiprocessing, os, torch.multiprocessing
from tests.engine.distributed.test_single_process import report_uses

def start(method, count, variables={}):
    queue = multiprocessing.get_context(method).SimpleQueue()
    torch.multiprocessing.start_processes(report_uses, (queue, variables), count, start_method=method)
    return sorted(str(queue.get()) for _ in range(count))

context = multiprocessing.get_context("fork")
worker = context.Process(target=report_uses, args=(1, queue := context.SimpleQueue(), {}))
worker.start()
results = [start("fork", 2), start("fork", 1), start("fork", 2, {"WORLD_SIZE": "1"}), [str(queue.get())]]
print(json.dumps([*results, start("spawn", 2)]))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="it forks")
def test_the_ranks_of_torchs_spawn_raise_but_a_single_process_and_trials_run():
    done = subprocess.run([sys.executable, "-c", SPAWN], capture_output=True, text=True, timeout=300, check=True)
    ranks, single, trials, plain_worker, unforked = json.loads(done.stdout)
    refused, alone = str(["refused"] * 3), str([2.0] * 3)
    assert ranks == [refused] * 2
    assert single + trials + plain_worker == [alone] * 4
    assert refused in unforked
