"""The ways to run a job that ``plan`` compares, each with the name, time, memory and code that it prints."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from ptcollect.commands.candidates import Candidate, as_code, needs_nodes, one_rank_alone
from ptcollect.commands.gpu_candidates import STOCK
from ptcollect.commands.job import ACTIVATION_SHARE, PlanJob
from ptcollect.commands.steps_to_loss import ALLOWANCES, FINE_TUNING
from ptcollect.stages.inputs import runs_on_weights

SMALL_COSTS = {"sqrt5": "It may need about 1 % more steps.", "sqrt4": "It may need a few percent more steps."}
_WEIGHTS_ALLOWANCE = 1.05
_HOOK = """\
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
model.register_comm_hook(None, default_hooks.bf16_compress_hook)"""
_DDP = """\
from torch.nn.parallel import DistributedDataParallel as DDP
model = DDP(model.to("cuda"), gradient_as_bucket_view=True)  # no fully_shard
# Create the optimizer here."""
_SHARDING = """\
import torch
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
mesh = torch.distributed.init_device_mesh(
    "cuda", {shape}, mesh_dim_names={names})
policy = MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.bfloat16)
fully_shard(model, mesh=mesh, mp_policy=policy)  # each layer first, as usual
# Create the optimizer here."""
_ACCUMULATION = {
    "attach": "# Use handle.no_sync() in all but the last micro-batch.",
    "ddp": "# Use model.no_sync() in all but the last micro-batch.",
    "hsdp": "# Before each micro-batch: model.set_requires_all_reduce(is_last)",
    "fsdp": "# Before each micro-batch: model.set_requires_gradient_sync(is_last)",
}


@dataclass(frozen=True)
class Choice:
    """One way to run a job, with the `seconds` that it takes for the job's global batch."""

    name: str
    seconds: float
    allowance: float = 1.0
    """The steps that it is assumed to need, relative to the stock setting."""
    cost: str = ""
    code: str = ""
    row: Candidate = field(default_factory=lambda: one_rank_alone(1))
    gpu_bytes: float = 0.0
    shards: int = 1
    layout_stock: Choice | None = None
    """The stock setting of its layout, if this choice is a pipeline in another layout than the user's."""

    def fits(self, stock: Choice, gpu_memory: float) -> bool:
        """Return whether it leaves room for activations on a GPU, or half as much as the user's `stock` setting."""
        stock_room = max(gpu_memory - stock.gpu_bytes, 0.0)
        return gpu_memory - self.gpu_bytes > min(ACTIVATION_SHARE * gpu_memory, stock_room / 2)


def build_choice(job: PlanJob, row: Candidate, user_wrapper: str) -> Choice:
    """Return the choice of running `row` in the layout of `job`, for a user whose script has `user_wrapper`."""
    code = "\n".join(_format_code(job, row, user_wrapper))
    name = "DiLoCo(4) with int4" if row.name == FINE_TUNING else row.name
    if job.wrapper != user_wrapper:
        name = f"stock {job.wrapper.upper()}" if name == STOCK else f"{job.wrapper.upper()} with {name}"
    elif name == STOCK:
        name = "plain DDP" if job.is_plain_ddp_stock else "the stock setting"
    allowance = replace(row, weights=None).allowance or max(ALLOWANCES.values())
    if row.weights is not None:
        name += " + weights"
        allowance *= _WEIGHTS_ALLOWANCE
    cost = " ".join(_describe_cost(row))
    return Choice(name, job.predict_step(row), allowance, cost, code, row, job.predict_gpu_bytes(row), job.shards)


def build_one_node(job: PlanJob, user_wrapper: str) -> Choice:
    """Return the choice of accumulating the global batch on one node, or on one rank if `job` has only one node."""
    device = "one GPU" if job.on_gpus else "one rank"
    name, ranks = ("one node", job.node_size) if job.spans_nodes else (device, 1)
    batches = job.world // ranks
    choice = build_choice(*job.shrink_to_node(ranks, batches), user_wrapper)
    cost = f"Accumulate {batches} times as many micro-batches per step."
    if choice.shards > 1:
        cost += " Reduce the gradients in every backward pass, so that they stay sharded."
    if job.wrapper != user_wrapper:
        name = f"{job.wrapper.upper()} on {name}"
    code = f"$ torchrun --standalone --nproc-per-node {ranks} train.py\n{choice.code}"
    return replace(choice, name=name, cost=cost, code=code)


def _describe_cost(row: Candidate) -> Iterator[str]:
    if row.allowance is None:
        yield "Its convergence was not measured, and it may need more steps: compare the loss of a short run."
    elif row.name in SMALL_COSTS:
        yield SMALL_COSTS[row.name]
    elif row.allowance > 1:
        yield f"This may need {row.allowance:.2g} times the steps, judging by small models on up to 8 ranks."
    elif row.name not in (STOCK, "dense"):
        yield "It is assumed to need no extra steps."
    if row.weights is not None:
        yield "Do not compress the weights in preference or RL training."
        if row.weights.name not in ("sqrt8", "sqrt5", "bf16", "fp16"):  # sqrt5 sends weights as sqrt8 does
            yield "Prefer --weights sqrt8: with coarser rounding, the saved model can be worse than it evaluates."


def _format_code(job: PlanJob, row: Candidate, user_wrapper: str) -> Iterator[str]:
    """Yield the shell commands, which start with ``$``, and then the lines for the training script."""
    attaches, uses_nccl_between_nodes = row.name != STOCK, job.on_gpus and job.spans_nodes
    if attaches and uses_nccl_between_nodes:
        yield "$ export NCCL_LAUNCH_ORDER_IMPLICIT=1"
    if job.wrapper == "hsdp" and job.spans_nodes:
        yield _SHARDING.format(shape=(job.world // job.shards, job.shards), names='("replicate", "shard")')
    elif job.wrapper != "ddp":
        yield _SHARDING.format(shape=(job.world,), names='("shard",)')
    elif user_wrapper != "ddp":
        yield _DDP
        yield '# Run forward under torch.autocast("cuda", torch.bfloat16).'
    if attaches:
        yield f"import ptcollect as pc\nhandle = pc.attach({_format_arguments(job, row)})"
    elif job.wrapper == "ddp" and not job.is_plain_ddp_stock:
        yield _HOOK
    if job.micro_batches > 1 and job.world > 1:
        yield _ACCUMULATION["attach" if attaches else job.wrapper]
    if runs_on_weights(row.pipeline):
        yield "# Train here.\nhandle.finish()  # on every rank, before you save the model"


def _format_arguments(job: PlanJob, row: Candidate) -> str:
    arguments = f"{row.name!r}, model, optimizer"
    has_ddp_nodes = job.on_gpus and job.wrapper == "ddp" and 1 < job.node_size < job.world
    needs_group = runs_on_weights(row.pipeline) and not needs_nodes(row.pipeline)
    if has_ddp_nodes and needs_group:
        arguments += ", group='nodes'"
    return arguments if row.weights is None else f"{arguments}, weights={as_code(row.weights)}"
