"""Test that ptcollect leaves no patches or hooks in torch.

The checks run in a new interpreter, because other tests leave handles behind.
"""

import functools
import gc
import importlib
import os
import subprocess
import sys
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import distributed_c10d

from tests.support.platforms import require_fork


def read_torch():
    optimizers = sys.modules["torch.optim.optimizer"]
    return {
        "zero_grad": (torch.optim.Optimizer.zero_grad, nn.Module.zero_grad),
        "add_param_group": torch.optim.Optimizer.add_param_group,
        "scaler": torch.amp.GradScaler.step,
        "end of groups": (distributed_c10d._unregister_all_process_groups, distributed_c10d._unregister_process_group),
        "step hooks": (len(optimizers._global_optimizer_pre_hooks), len(optimizers._global_optimizer_post_hooks)),
        "module hooks": len(nn.modules.module._global_module_registration_hooks),
    }


def list_changes(before):
    return {name for name, value in read_torch().items() if value != before[name]}


class OtherOptimizer(torch.optim.SGD):
    def step(self, closure=None):
        self.closure = closure


def start_training(synchronize):
    model = nn.parallel.DistributedDataParallel(nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    handle = synchronize(model, optimizer)
    for _ in range(10):
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()
    other = OtherOptimizer([torch.zeros(1, requires_grad=True)], 0.1)
    other.step(read_torch)
    assert other.closure is read_torch
    return model, handle


def check_import(before):
    with mock.patch("os.register_at_fork") as at_fork, mock.patch("atexit.register") as at_exit:
        importlib.import_module("ptcollect")
    calls = at_fork.mock_calls + at_exit.mock_calls
    handlers = [each for call in calls for each in (*call.args, *call.kwargs.values())]
    assert not [each for each in handlers if str(getattr(each, "__module__", "")).startswith("ptcollect")]
    assert not list_changes(before)


def check_fork_without_groups(pc):
    pc.scale(2.0)(torch.ones(1))
    if (child := os.fork()) == 0:
        os._exit(gc.get_freeze_count() > 0)
    assert os.waitpid(child, 0)[1] == 0


def check_handles(pc, before):
    def register_hook(model, _):
        model.register_comm_hook(None, hook := pc.as_ddp_hook("bf16"))
        return hook

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    of_groups = {"end of groups", "module hooks"}
    runs = [start_training(register_hook), start_training(lambda *parts: pc.attach("int8", *parts))]
    assert list_changes(before) == of_groups | {"step hooks"}
    runs += [start_training(lambda *parts: pc.attach("recipes.diloco(2)", *parts)) for _ in range(2)]
    for expected in ({"step hooks", "scaler"}, {"step hooks"}, {"step hooks"}, set()):
        runs.pop()[1].remove()
        assert list_changes(before) == of_groups | expected
    dist.destroy_process_group()
    assert not list_changes(before)


def check_later_wrapper(pc):
    model = nn.Linear(2, 2)
    handle = pc.attach("recipes.diloco(2)", model, torch.optim.SGD(model.parameters(), 0.1))
    torch.amp.GradScaler.step = outer = functools.partial(torch.amp.GradScaler.step)
    handle.remove()
    assert torch.amp.GradScaler.step is outer


def test_torch_is_unpatched_after_import_and_after_all_handles_and_groups_are_removed():
    require_fork()
    result = subprocess.run([sys.executable, "-m", __name__], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (0, "done\n"), result.stderr


if __name__ == "__main__":
    torch.optim.SGD([torch.zeros(1)])  # imports torch's compiler, which makes changes of its own
    found = read_torch()
    check_import(found)
    package = sys.modules["ptcollect"]
    check_fork_without_groups(package)
    for _ in range(2):
        check_handles(package, found)
    check_later_wrapper(package)
    sys.stdout.write("done\n")
