"""The advice that ``plan`` prints below its table, by one rule for CPUs and GPUs; docs/choosing.md states it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import torch
from rich.filesize import decimal

from ptcollect.commands.candidates import Candidate, as_code, needs_nodes
from ptcollect.commands.gpu_candidates import STOCK
from ptcollect.commands.job import PlanJob
from ptcollect.commands.quantities import duration, format_number
from ptcollect.commands.steps_to_loss import ALLOWANCES, FINE_TUNING, FROM_SCRATCH, LOCAL_ALLOWANCE
from ptcollect.stages.inputs import runs_on_weights

MARGIN = 1.05  # a smaller ratio of step times is within the error of the model
GPU_BYTES = 80e9
SQRT4_COST = "It may need a few percent more steps."
FOR_MUON = 'chain(error_feedback(), bucketize(), compress("sqrt4"), average())'
_HOOK = """\
  from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
  model.register_comm_hook(None, default_hooks.bf16_compress_hook)"""
_SHARDING = """\
  from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
  mesh = torch.distributed.init_device_mesh(
      "cuda", {shape}, mesh_dim_names={names})
  policy = MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.bfloat16)
  fully_shard(model, mesh=mesh, mp_policy=policy)  # each layer first, as usual
  # Create the optimizer here."""


@dataclass(frozen=True)
class Choice:
    """One way to run a job, with the `seconds` that it takes for the job's global batch."""

    name: str
    seconds: float
    allowance: float = 1.0
    """The steps that it is assumed to need, relative to the stock setting."""
    cost: str = ""
    code: tuple[str, ...] = ()
    pipeline: str = ""
    needs_node_memory: bool = False
    """Whether one node must hold the state that FSDP2 now shards over all nodes."""


def choose(choices: Sequence[Choice]) -> Choice:
    """Return the best of `choices`, which start with the stock setting and list simpler ones first."""
    safe = [choice for choice in choices if choice.allowance == 1]
    fastest = min(choice.seconds for choice in safe)
    best = next(choice for choice in safe if choice.seconds <= MARGIN * fastest)
    for choice in sorted(choices, key=lambda choice: choice.allowance):
        if MARGIN * choice.allowance * choice.seconds < best.allowance * best.seconds:
            best = choice
    return best


def advise(job: PlanJob, rows: Sequence[Candidate], named: Sequence[str]) -> Iterator[str]:
    """Yield the lines of advice, given the table's `rows` and the pipelines that the user has `named`."""
    choices = list(list_choices(job, rows, named))
    stock, one_node = choices[:2]
    fits_one_node = job.replica_bytes < GPU_BYTES
    sharded = [choice for choice in choices if not choice.needs_node_memory]
    eligible = choices if fits_one_node else sharded
    best = choose([choice for choice in eligible if choice.pipeline != FINE_TUNING])
    for_tuning = choose([choice for choice in eligible if choice.pipeline not in FROM_SCRATCH])
    safe = choose([choice for choice in eligible if choice.allowance == 1])

    if best is for_tuning:
        yield from _describe_choice("Use", best, stock)
    else:
        yield from _describe_choice("To train from scratch, use", best, stock)
        yield from _describe_choice("To fine-tune, use", for_tuning, stock)
    if "sqrt4" in (best.pipeline, for_tuning.pipeline):
        yield f"Under Muon, attach {FOR_MUON!r} instead, with DDP or HSDP."
        yield "That avoids most of the extra steps, and takes up to 8 more bytes per parameter on a rank."
    if safe not in (best, for_tuning):
        name = safe.name if job.weights is None else f"{safe.name} without compressed weights"
        yield f"The best choice that needs no extra steps is {name}, at {duration(safe.seconds)} per step."
    if one_node.seconds < max(best.seconds, for_tuning.seconds):
        yield f"The same global batch would take only {duration(one_node.seconds)} on {one_node.name}."
    if one_node.needs_node_memory:
        size = f"{format_number(job.replica_bytes / 1e9)} GB per GPU with AdamW, without activations"
        verdict = "" if fits_one_node else " That does not fit an 80 GB GPU."
        yield f"On one node or under HSDP, the model needs {size}.{verdict}"
    if best.needs_node_memory:
        yield from _describe_choice("If that does not fit, keep FSDP2 on all nodes and use", choose(sharded), stock)


def list_choices(job: PlanJob, rows: Sequence[Candidate], named: Sequence[str]) -> Iterator[Choice]:
    """Yield the stock setting, one node, and then the other choices, simpler ones first."""
    by_name = {row.name: row for row in rows if row.weights is None}
    stock_name = "the stock setting" if _format_stock(job) else "plain DDP, the stock setting"
    stock_seconds = job.predict_step(by_name[STOCK if job.on_gpus else "dense"])
    yield Choice(stock_name, stock_seconds, code=_format_stock(job))

    has_nodes = job.node_size < job.world
    can_replicate = has_nodes and job.wrapper == "fsdp"
    ranks = job.node_size if has_nodes or job.wrapper == "fsdp" else 1
    batches = job.world // ranks
    device = "one GPU" if job.on_gpus else "one rank"
    yield Choice(
        "one node" if has_nodes else device,
        job.predict_one_node(ranks, batches) if batches > 1 else stock_seconds,
        cost=f"Accumulate {batches} times as many micro-batches per step, and synchronize only the last (no_sync).",
        code=(f"  torchrun --standalone --nproc-per-node {ranks} train.py", *_format_stock(replace(job, world=ranks))),
        needs_node_memory=can_replicate,
    )

    # Planning takes seconds, so skip local steps where they would lose even without any traffic.
    is_slow = stock_seconds > LOCAL_ALLOWANCE * job.compute
    local_steps = (*FROM_SCRATCH, FINE_TUNING) if is_slow and job.wrapper != "fsdp" else ()
    names = dict.fromkeys([*named, "sqrt8", "sqrt4", *local_steps])
    names.pop("dense", None)  # no better than the stock setting
    missing = [name for name in names if name not in by_name]
    by_name |= {row.name: row for row in replace(job, weights=None).predict_rows(missing)}
    for name in names:
        exceeds_gpu = job.on_gpus and job.replica_bytes + (by_name[name].total_bytes or 0) > GPU_BYTES
        if name not in local_steps or not exceeds_gpu:
            yield _build_choice(job, by_name[name])
    with_weights = {row.name: row for row in rows if row.weights is not None}
    yield from (_build_choice(job, with_weights[name]) for name in ("dense", *names) if name in with_weights)
    if can_replicate and job.replica_bytes < GPU_BYTES:
        hsdp = replace(job, wrapper="hsdp", weights=None, ranks_per_node=ranks, compute=job.predict_one_node(ranks, 1))
        by_name = {row.name: row for row in hsdp.predict_rows(["sqrt8", "sqrt4"])}
        code = _format_stock(hsdp)
        yield Choice("HSDP", hsdp.predict_step(by_name.pop(STOCK)), code=code, needs_node_memory=True)
        for row in by_name.values():
            choice = _build_choice(hsdp, row)
            yield replace(choice, name=f"HSDP with {row.name}", code=code + choice.code, needs_node_memory=True)


def _build_choice(job: PlanJob, row: Candidate) -> Choice:
    """Return the choice of attaching the pipeline of `row`."""
    is_local = runs_on_weights(row.pipeline)
    allowance = replace(row, weights=None).allowance or max(ALLOWANCES.values())
    name = "local steps" if is_local else row.name
    if row.allowance is None:
        cost = "Its convergence was not measured, and it may need more steps: compare the loss of a short run."
    elif row.name == "sqrt4":
        cost = SQRT4_COST
    elif allowance > 1:
        cost = f"This may need {allowance:.2g} times the steps, judging by small models on up to 8 ranks."
    else:
        cost = "It is assumed to need no extra steps."
    if job.on_gpus and row.total_bytes:
        cost += f" It takes {decimal(row.total_bytes)} more memory per GPU than stock {job.wrapper.upper()}."

    arguments = f"{row.name!r}, model, optimizer"
    has_ddp_nodes = job.on_gpus and job.wrapper == "ddp" and 1 < job.node_size < job.world
    if is_local and has_ddp_nodes and not needs_nodes(row.pipeline):
        arguments += ", group='nodes'"
    if row.weights is not None:
        name += " with compressed weights"
        allowance *= ALLOWANCES["sqrt4"]
        arguments += f", weights={as_code(row.weights)}"
        cost += " Do not compress the weights in preference or RL training."
        if row.weights.name not in ("sqrt8", "bf16", "fp16"):
            cost += " Prefer --weights sqrt8: with coarser rounding, the saved model can be worse than it evaluates."
    return Choice(name, job.predict_step(row), allowance, cost, (f"  pc.attach({arguments})",), row.name)


def _format_stock(job: PlanJob) -> tuple[str, ...]:
    """Return the code of the stock setting. Plain DDP needs none."""
    if job.wrapper == "ddp":
        needs_hook = job.on_gpus and job.param_dtype == torch.float32 and job.world > 1
        return (_HOOK,) if needs_hook else ()
    if job.wrapper == "fsdp" or job.world == job.node_size:
        return (_SHARDING.format(shape=(job.world,), names='("shard",)'),)
    return (_SHARDING.format(shape=(job.world // job.node_size, job.node_size), names='("replicate", "shard")'),)


def _describe_choice(opening: str, choice: Choice, stock: Choice) -> Iterator[str]:
    memory = "The whole model must then fit on one node; see below. " if choice.needs_node_memory else ""
    ratio = f"{choice.seconds / stock.seconds:.2g} of the stock setting's {duration(stock.seconds)}"
    comparison = "and no change saves enough time" if choice is stock else ratio
    yield f"{opening} {choice.name}: {duration(choice.seconds)} per step, {comparison}.\n{memory}{choice.cost}".strip()
    yield from choice.code
