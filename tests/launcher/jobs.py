"""Small DDP jobs that know nothing of the launcher: ``python -m tests.launcher.jobs FOLDER START PAIRS``.

PAIRS is a JSON list of `Pair`s, for each of which START ("fork" or "spawn") creates two ranks. A job calls `edit` where
a user would call `attach`. Each rank saves what its job has returned or raised, and its stderr.
"""

import copy
import gc
import importlib
import io
import json
import os
import sys
import weakref
from collections.abc import Sequence
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

STEPS = 17
WIDTH = 32
STARTUP = Path(__file__).parents[2] / "ptcollect" / "launcher" / "startup"
KEPT_GROUPS = []


def build_model(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))


def draw_batch(step):
    return torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))


def read_weights(*models):
    return torch.cat([param.detach().flatten() for model in models for param in model.parameters()])


def train(model, steps=range(STEPS), optimizer=None, micro_batches=1):
    optimizer = optimizer or torch.optim.SGD(model.parameters(), 0.1)
    for step in steps:
        optimizer.zero_grad()
        for index in range(micro_batches):
            with model.no_sync() if index < micro_batches - 1 else nullcontext():
                model(draw_batch(step * micro_batches + index)).square().mean().backward()
        optimizer.step()
    return read_weights(model)


# Jobs that must train as with a hand-written `attach`.


def plain(edit):
    return train(edit(DistributedDataParallel(build_model())))


def accumulation(edit):
    ddp = DistributedDataParallel(build_model(), gradient_as_bucket_view=True, bucket_cap_mb=0.002)
    return train(edit(ddp), micro_batches=3)


def scaler(edit):
    """The first scale overflows float16 on one rank, so both must skip steps."""
    ddp, grad_scaler = DistributedDataParallel(build_model()), torch.amp.GradScaler("cpu", init_scale=2.0**22)
    optimizer = torch.optim.SGD(edit(ddp, loss_scale=grad_scaler).parameters(), 0.1)
    for step in range(STEPS):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16):
            loss = ddp(draw_batch(step)).float().square().mean() * (1 + 8 * dist.get_rank())
        grad_scaler.scale(loss).backward()
        grad_scaler.step(optimizer)
        grad_scaler.update()
    assert 2.0**10 < grad_scaler.get_scale() < 2.0**22
    return read_weights(ddp)


def scaler_in_float32(edit):
    """The scaled gradients are finite, and beyond the range of float16."""
    ddp, grad_scaler = DistributedDataParallel(build_model()), torch.amp.GradScaler("cpu", init_scale=2.0**30)
    optimizer = torch.optim.SGD(edit(ddp, loss_scale=grad_scaler).parameters(), 0.1)
    for step in range(STEPS):
        optimizer.zero_grad()
        grad_scaler.scale(ddp(draw_batch(step)).square().mean()).backward()
        grad_scaler.step(optimizer)
        grad_scaler.update()
    return read_weights(ddp)


def two_modules(edit):
    first, second = (edit(DistributedDataParallel(build_model(seed))) for seed in (0, 1))
    optimizer = torch.optim.SGD([*first.parameters(), *second.parameters()], 0.1)
    for step in range(STEPS):
        optimizer.zero_grad()
        second(first(draw_batch(step))).square().mean().backward()
        optimizer.step()
    return read_weights(first, second)


def compiled(edit):
    return train(torch.compile(edit(DistributedDataParallel(build_model())), backend="aot_eager"))


def resume(edit):
    """Save, and continue in new objects. The checkpoint also holds a pickle of the DDP module."""
    ddp = edit(DistributedDataParallel(build_model()))
    optimizer = torch.optim.Adam(ddp.parameters(), 0.01)
    train(ddp, range(5), optimizer)
    torch.save({"ddp": copy.deepcopy(ddp), "same": ddp, "optimizer": optimizer.state_dict()}, file := io.BytesIO())
    assert b"ptcollect." not in file.getvalue()  # it names no module of the package
    saved = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
    ddp = edit(DistributedDataParallel(build_model(1)))
    optimizer = torch.optim.Adam(ddp.parameters(), 0.01)
    ddp.load_state_dict(saved["ddp"].state_dict())
    optimizer.load_state_dict(saved["optimizer"])
    return train(ddp, range(5, 2 * STEPS), optimizer)


class Branches(nn.Module):
    """Each rank takes another branch, and the last is only used now and then."""

    def __init__(self):
        super().__init__()
        self.branches = nn.ModuleList(build_model(seed) for seed in range(4))
        self.calls = 0

    def forward(self, inputs):
        self.calls += 1
        return self.branches[3 if self.calls % 4 == 0 else (self.calls + dist.get_rank()) % 3](inputs)


def unused_parameters(edit):
    ddp = edit(DistributedDataParallel(Branches(), find_unused_parameters=True, bucket_cap_mb=0.002))
    return train(ddp, optimizer=torch.optim.SGD(ddp.parameters(), 0.1, weight_decay=0.1))


def static_graph(edit):
    return train(edit(DistributedDataParallel(build_model(), static_graph=True, bucket_cap_mb=0.002)))


def sparse(edit):
    torch.manual_seed(0)
    ddp = edit(DistributedDataParallel(nn.Sequential(nn.Embedding(64, WIDTH, sparse=True), build_model())))
    optimizer = torch.optim.SGD(ddp.parameters(), 0.1)
    for step in range(STEPS):
        optimizer.zero_grad()
        ddp(torch.tensor([step, step + 20 + dist.get_rank()])).square().mean().backward()
        optimizer.step()
    return read_weights(ddp)


def uneven_inputs(edit, *, divide_by_initial_world_size=True, steps=(6, STEPS)):
    ddp = edit(DistributedDataParallel(build_model()))
    with ddp.join(divide_by_initial_world_size):
        train(ddp, range(steps[dist.get_rank()]))
    return read_weights(ddp)


def subclass(edit):
    class Wrapper(DistributedDataParallel):
        def __init__(self, module):
            super().__init__(module, process_group=dist.new_group([0, 1]))
            self.factor = 2

        def forward(self, inputs):
            return self.factor * super().forward(inputs)

    return train(edit(Wrapper(build_model())))


def second_wrapper(edit):
    """A newer wrapper only evaluates, on one rank. The wrapper of an earlier trial must be freed."""
    model = build_model()
    earlier = weakref.ref(DistributedDataParallel(model))
    gc.collect()
    assert earlier() is None
    ddp = edit(DistributedDataParallel(model))
    evaluated = DistributedDataParallel(model)
    if dist.get_rank() == 0:
        with torch.no_grad():
            evaluated(draw_batch(0))
    return train(ddp)


def replicated(edit):
    from torch.distributed._composable import replicate

    return train(edit(replicate(build_model())))


# Jobs that `attach` would refuse or complain of, and that plain DDP allows.


def local_head(_):
    ddp, head = DistributedDataParallel(build_model()), build_model(1 + dist.get_rank())
    train(nn.Sequential(ddp, head))
    return torch.cat([read_weights(head), train(ddp.module, range(8))])  # then each rank fine-tunes alone


def dropped_wrapper(_):
    """The last forward pass has no backward pass, so the wrapper would reduce the next one if it lived on."""
    gc.disable()
    try:
        ddp = DistributedDataParallel(build_model(), find_unused_parameters=True)
        train(ddp)
        ddp(draw_batch(0))
        model = ddp.module
        del ddp
        weights = train(model, range(3))
        weight = weakref.ref(model[0].weight)
        del model
        assert weight() is None
    finally:
        gc.enable()
    return weights


# Jobs that show which reduction runs.


def list_exact_steps(_, register=lambda ddp: None, dtype=torch.float32, steps=STEPS + 2):
    """Return the steps whose gradient is the mean in `dtype`, computed without DDP."""
    ddp, twin, exact_steps = DistributedDataParallel(build_model()), build_model(), []
    register(ddp)
    for step in range(steps):
        for model in (ddp, twin):
            model.zero_grad()
            model(draw_batch(step)).square().mean().backward()
        mean = twin[0].weight.grad.to(dtype) / 2
        dist.all_reduce(mean)
        error = torch.dist(ddp.module[0].weight.grad, mean.float()) / mean.float().norm()
        assert error < 0.03
        if error == 0:
            exact_steps.append(step)
    return exact_steps


def with_fp16(register):
    return partial(list_exact_steps, register=register, dtype=torch.float16)


def with_hook(state, hook):
    return partial(list_exact_steps, register=lambda ddp: ddp.register_comm_hook(state, hook))


# Jobs in which the pipeline must not run.


def own_attach(_, pipeline="int8"):
    import ptcollect as pc

    ddp = DistributedDataParallel(build_model())
    optimizer = torch.optim.SGD(ddp.parameters(), 0.1)
    pc.attach(pipeline, ddp, optimizer)
    return train(ddp, optimizer=optimizer)


def own_hook(_):
    import ptcollect as pc

    ddp = DistributedDataParallel(build_model())
    ddp.register_comm_hook(None, pc.as_ddp_hook("int8", ddp))
    return train(ddp)


def fsdp2(_):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(build_model(), mesh=init_device_mesh("cpu", (2,)))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    model(draw_batch(0)).square().mean().backward()
    optimizer.step()


def single_ranks(_):
    groups = [dist.new_group([rank]) for rank in range(2)]
    return train(DistributedDataParallel(build_model(), process_group=groups[dist.get_rank()]))


def only_construct(_):
    DistributedDataParallel(build_model())


def no_ddp(_):
    return train(build_model())


JOBS = {
    "uneven_inputs_by_active_ranks": partial(uneven_inputs, divide_by_initial_world_size=False),
    "no_inputs_on_one_rank": partial(uneven_inputs, steps=(STEPS, 0)),
    "fp16_hook": with_fp16(lambda ddp: ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)),
    "fp16_wrapper": with_fp16(
        lambda ddp: ddp.register_comm_hook(None, default_hooks.fp16_compress_wrapper(default_hooks.allreduce_hook))
    ),
    "fp16_builtin": with_fp16(lambda ddp: ddp._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)),
    "power_sgd": with_hook(None, powerSGD_hook.powerSGD_hook),
    "power_sgd_in_fp16": with_hook(None, default_hooks.fp16_compress_wrapper(powerSGD_hook.powerSGD_hook)),
    "five_steps": partial(list_exact_steps, steps=5),
    "twelve_steps": partial(list_exact_steps, steps=12),
    "own_diloco": partial(own_attach, pipeline="recipes.diloco(1)"),
}


class Pair(NamedTuple):
    """What two ranks run."""

    label: str
    names: Sequence[str]
    """The jobs, each in a process group of its own."""
    by_hand: str = ""
    """The pipeline that `edit` attaches, if any."""
    variables: Sequence[dict[str, str]] = ({}, {})
    """The launcher's variables on each rank, for `start_launcher`. A new interpreter needs seconds for torch."""


def start_launcher(variables):
    """Do in this process what an interpreter does that starts with the launcher's `variables`."""
    os.environ.update(variables)
    sys.modules.pop("sitecustomize", None)
    sys.path.insert(0, str(STARTUP))
    importlib.import_module("sitecustomize")


def run_rank(rank, folder, pair):
    def edit(ddp, **options):
        if pair.by_hand:
            importlib.import_module("ptcollect").attach(pair.by_hand, ddp, **options)
        return ddp

    torch.set_num_threads(1)
    if pair.variables[rank]:
        start_launcher(pair.variables[rank])
    for name in pair.names:
        stem = folder / f"{pair.label}-{name}"
        with Path(f"{stem}{rank}.txt").open("w") as stderr:
            os.dup2(stderr.fileno(), 2)
        dist.init_process_group("gloo", f"file://{stem}.store", timedelta(seconds=120), 2, rank)
        try:
            result = (JOBS.get(name) or globals()[name])(edit)
        except Exception as error:
            result = f"{type(error).__name__}: {error}"
        torch.save(result, f"{stem}{rank}.pt")
        dist.barrier()
        KEPT_GROUPS.append(dist.group.WORLD)  # old releases of gloo can deadlock in their destructor
        dist.destroy_process_group()


def main(folder, start_method, pairs):
    if start_method == "fork":  # once, and not in each rank
        for module in ("torch._dynamo", "torch.distributed._composable", "ptcollect.launcher.job"):
            importlib.import_module(module)
        gc.freeze()
    for fields in json.loads(pairs):
        torch.multiprocessing.start_processes(run_rank, (Path(folder), Pair(*fields)), 2, start_method=start_method)


if __name__ == "__main__":
    main(*sys.argv[1:])
