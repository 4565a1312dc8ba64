"""One small training run in six setups: a custom loop, DDP, FSDP2, the Hugging Face Trainer, Lightning and accelerate.

Each function trains on an initialized process group, or alone. Without a pipeline it uses the setup's own all-reduce.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import ptcollect as pc

PIPELINES = {
    "dense": pc.chain(pc.bucketize(), pc.ring_reduce()),
    "int8 + feedback": pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress("int8"), pc.ring_reduce()),
    "DiLoCo": pc.recipes.diloco(3),
}
SAVE_AT = 4
"""The step of the checkpoint, which is between two outer steps."""
BATCH, MICRO_BATCHES = 2, 2


@dataclass
class Job:
    """The settings of a training run, with fields for its outputs: the ptcollect handle, the logs and the weights."""

    pipeline: pc.Pipeline | None
    folder: Path
    resume_from: Path | None = None
    steps: int = 8
    save_every: int = SAVE_AT
    width: int = 8
    scaler: bool = False
    """Whether to scale the loss; the last rank then overflows in its second step."""
    sharded: bool = False
    """Whether a framework applies FSDP2 instead of DDP."""
    options: dict[str, Any] = field(default_factory=dict)
    handle: Any = None
    logs: list[dict[str, float]] = field(default_factory=list)
    weights: dict[str, Tensor] = field(default_factory=dict)


class Net(nn.Module):
    def __init__(self, job: Job) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(job.width, job.width), nn.Tanh(), nn.Linear(job.width, job.width))
        self.calls = 0
        self.overflows = job.scaler and job.resume_from is None and rank() == world_size() - 1

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        self.calls += 1
        loss = (self.layers(x) - x.flip(1)).square().mean()
        return {"loss": loss * (torch.inf if self.overflows and self.calls == MICRO_BATCHES + 1 else 1)}


def rank() -> int:
    return dist.get_rank() if dist.is_initialized() else 0


def world_size() -> int:
    return dist.get_world_size() if dist.is_initialized() else 1


def make_samples(job: Job) -> Tensor:
    """Return random inputs for one epoch of `SAVE_AT` steps."""
    count = SAVE_AT * MICRO_BATCHES * world_size() * BATCH
    return torch.randn(count, job.width, generator=torch.Generator().manual_seed(1))


def make_batches(job: Job, step: int) -> Tensor:
    return make_samples(job).view(SAVE_AT, MICRO_BATCHES, world_size(), BATCH, -1)[step % SAVE_AT, :, rank()]


def train_loop(job: Job, wrapper: str) -> None:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    model = net = Net(job)
    group = None
    if wrapper == "DDP" or job.pipeline is None:
        model = nn.parallel.DistributedDataParallel(net)
    elif wrapper == "FSDP2":
        replicas = 2 if job.pipeline.works_on == "parameters" else 1
        mesh = init_device_mesh("cpu", (replicas, world_size() // replicas), mesh_dim_names=("replicate", "shard"))
        model, group = fully_shard(net, mesh=mesh["shard"]), mesh["replicate"] if replicas > 1 else None
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    parts = [model, optimizer]
    if job.pipeline is not None:
        job.handle = pc.attach(job.pipeline, model, optimizer, group=group)
        parts.append(job.handle)
    if job.resume_from:
        for part, saved in zip(parts, torch.load(job.resume_from / f"{rank()}.pt", weights_only=False), strict=True):
            part.load_state_dict(saved)
    for step in range(SAVE_AT if job.resume_from else 0, job.steps):
        first, last = make_batches(job, step)
        with (job.handle or model).no_sync():
            model(first)["loss"].backward()
        model(last)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        if step + 1 == SAVE_AT:
            job.folder.mkdir(parents=True, exist_ok=True)
            torch.save([part.state_dict() for part in parts], job.folder / f"{rank()}.pt")
    if job.handle:
        job.handle.finish()
    job.weights = net.state_dict()


def train_transformers(job: Job) -> None:
    import transformers

    from ptcollect.integrations.transformers import SyncCallback

    class Reporter(transformers.TrainerCallback):
        def on_log(self, args: Any, state: Any, control: Any, logs: Any, **kwargs: Any) -> None:
            job.logs.append(dict(logs))

    arguments = transformers.TrainingArguments(
        str(job.folder),
        use_cpu=True,
        max_steps=job.steps,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=MICRO_BATCHES,
        learning_rate=0.01,
        optim="adamw_torch",
        save_steps=job.save_every,
        logging_steps=2,
        report_to=[],
        disable_tqdm=True,
    )
    callbacks = [] if job.pipeline is None else [SyncCallback(job.pipeline, **job.options)]
    data = [{"x": x} for x in make_samples(job)]
    trainer = transformers.Trainer(Net(job), arguments, train_dataset=data, callbacks=[Reporter(), *callbacks])
    trainer.remove_callback(transformers.PrinterCallback)
    if job.scaler:  # accelerate creates none on a CPU
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu")
    trainer.train(job.resume_from and str(job.resume_from / f"checkpoint-{SAVE_AT}"))
    job.handle, job.weights = callbacks[0].handle if callbacks else None, trainer.model.state_dict()


def train_lightning(job: Job) -> None:
    import lightning.pytorch as pl
    from torch.distributed.fsdp import fully_shard

    from ptcollect.integrations.lightning import SyncCallback

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = Net(job)

        def configure_model(self) -> None:
            if job.sharded:
                for module in (self.net.layers[0], self.net):
                    fully_shard(module, mesh=self.device_mesh["data_parallel"])

        def training_step(self, batch: Tensor) -> Tensor:
            return self.net(batch)["loss"]

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), 0.01)

    class Reporter(pl.loggers.logger.DummyLogger):
        def log_metrics(self, metrics: Any, step: Any = None) -> None:
            job.logs.append(dict(metrics))

    callbacks = [] if job.pipeline is None else [SyncCallback(job.pipeline, **job.options)]
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=world_size(),
        strategy=pl.strategies.ModelParallelStrategy(world_size(), 1) if job.sharded else "auto",
        max_epochs=job.steps // SAVE_AT,
        accumulate_grad_batches=MICRO_BATCHES,
        callbacks=[
            *callbacks,
            pl.callbacks.ModelCheckpoint(job.folder, "{step}", save_top_k=-1, every_n_epochs=job.save_every // SAVE_AT),
        ],
        plugins=[pl.plugins.MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))] if job.scaler else [],
        logger=Reporter(),
        log_every_n_steps=2,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module, batches = Module(), [batch for step in range(SAVE_AT) for batch in make_batches(job, step)]
    path = job.resume_from and job.resume_from / f"step={SAVE_AT}.ckpt"
    trainer.fit(module, torch.stack(batches), ckpt_path=path, weights_only=True)
    job.handle, job.weights = callbacks[0].handle if callbacks else None, module.net.state_dict()


def train_accelerate(job: Job) -> None:
    import accelerate

    class Reporter(accelerate.tracking.GeneralTracker):
        name, requires_logging_directory, tracker = "reporter", False, None

        def log(self, values: Any, step: Any = None, **kwargs: Any) -> None:
            job.logs.append(values)

    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=MICRO_BATCHES, log_with=Reporter())
    accelerator.init_trackers("run")
    if job.scaler:
        accelerator.scaler = torch.amp.GradScaler("cpu")
    net = Net(job)
    model, optimizer = accelerator.prepare(net, torch.optim.AdamW(net.parameters(), 0.01))
    if job.pipeline is not None:
        job.handle = pc.integrations.accelerate.attach(job.pipeline, accelerator, **job.options)
    if job.resume_from:
        accelerator.load_state(str(job.resume_from / "state"))
    for step in range(SAVE_AT if job.resume_from else 0, job.steps):
        for batch in make_batches(job, step):
            with accelerator.accumulate(model):
                accelerator.backward(model(batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
        accelerator.log({}, step=step)
        if step + 1 == SAVE_AT:
            accelerator.save_state(str(job.folder / "state"))
            accelerator.save_model(model, job.folder)
    accelerator.save_model(model, job.folder)
    if job.handle:
        job.handle.finish()
    job.weights = net.state_dict()


@contextmanager
def enable_fsdp2_in_accelerate(**options: Any) -> Iterator[None]:
    """Patch accelerate, which the Trainer also uses, to act as if launched with FSDP2. On CPUs it would use DDP."""
    import accelerate

    plugin = accelerate.FullyShardedDataParallelPlugin(fsdp_version=2, **options)
    initialize = accelerate.state.AcceleratorState.__init__

    def initialize_with_fsdp(state: Any, *args: Any, **kwargs: Any) -> None:
        initialize(state, *args, **kwargs)
        state.distributed_type, state.fsdp_plugin = accelerate.DistributedType.FSDP, plugin

    accelerate.state.AcceleratorState.__init__ = initialize_with_fsdp
    try:
        yield
    finally:
        accelerate.state.AcceleratorState.__init__ = initialize
        accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)


def gather_weights(weights: dict[str, Any]) -> dict[str, Tensor]:
    return {name: x.full_tensor() if hasattr(x, "full_tensor") else x for name, x in weights.items()}


FRAMEWORKS = {"Trainer": train_transformers, "Lightning": train_lightning, "accelerate": train_accelerate}
SETUPS = ("custom loop", "DDP", "FSDP2", *FRAMEWORKS)


def train(setup: str, job: Job) -> Job:
    """Run `job` in one of `SETUPS`, and return it when all ranks have written their files."""
    if setup in FRAMEWORKS:
        with enable_fsdp2_in_accelerate() if job.sharded else nullcontext():
            FRAMEWORKS[setup](job)
    else:
        train_loop(job, setup)
    job.weights = gather_weights(job.weights)
    if dist.is_initialized():
        dist.barrier()
    return job


def distance(a: dict[str, Tensor], b: dict[str, Tensor]) -> float:
    """Return the largest difference between two sets of weights; NaN if one has NaN."""
    return float(torch.cat([(a[name] - b[name]).flatten() for name in a]).abs().max())
