"""The advice that ``plan`` prints below its table, by one rule for CPUs and GPUs.

A choice costs its step time, multiplied by a factor for the steps that it needs; docs/planning.md lists the factors.

1. List the choices from simple to complex: the stock setting, one node, the pipelines in ``--pipelines``, "sqrt8",
   "sqrt5", and local steps, which FSDP2 cannot take. For each layout that shards less than the user's, append the stock
   setting, one node, "sqrt8" and "sqrt5".
2. Drop the choices that do not fit a GPU.
3. Among the choices with a factor of 1, take the first that is within 5 % of the fastest.
4. Go through the others by rising factor. Switch to one if the current choice costs over 5 % more.

A winner that shards less than the user's layout may not fit their GPUs. So the advice also has the best choice that
shards more than the winner, and repeats this until it reaches that layout. It is separate for training from scratch and
for fine-tuning if their winners differ, because they use different local steps.

For a job on one machine, one device takes the place of one node. On the CPUs of one machine, "dense" competes too,
because it uses shared memory.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from ptcollect.commands.candidates import Candidate
from ptcollect.commands.choices import Choice, build_choice, build_one_node
from ptcollect.commands.gpu_candidates import STOCK
from ptcollect.commands.job import ACTIVATION_SHARE, PlanJob
from ptcollect.commands.quantities import duration, format_gigabytes
from ptcollect.commands.steps_to_loss import ALLOWANCES, DILOCO, FINE_TUNING, FROM_SCRATCH

MARGIN = 1.05  # a smaller ratio of step times is within the error of the model
MIN_BREAK_EVEN = 1.25  # DiLoCo is not mentioned if it would have to converge faster than this
_WITHOUT_GATHERS = (
    "The model also fits under DDP, with {} GB per GPU. DDP gathers no weights, so without NVLink it can be several "
    "times as fast as its row says. To compare, run again with --wrapper ddp, and one GPU's step time as --compute."
)


class Remark(NamedTuple):
    """A passage of the advice, and the choice that it is about."""

    choice: Choice
    text: str
    recommends: bool = False


def choose(choices: Sequence[Choice]) -> Choice:
    """Return the best of `choices`, which start with the stock setting and list simpler ones first."""
    safe = [choice for choice in choices if choice.allowance == 1]
    fastest = min(choice.seconds for choice in safe)
    best = next(choice for choice in safe if choice.seconds <= MARGIN * fastest)
    for choice in sorted(choices, key=lambda choice: choice.allowance):
        if MARGIN * choice.allowance * choice.seconds < best.allowance * best.seconds:
            best = choice
    return best


def advise(job: PlanJob, rows: Sequence[Candidate], named: Sequence[str]) -> Iterator[Remark]:
    """Yield the advice, given the table's `rows` and the pipelines that the user has `named`."""
    choices = list_choices(job, rows, named)
    stock = choices[0]
    fitting = [choice for choice in choices if choice.fits(stock, job.gpu_memory)]
    if stock not in fitting:
        yield Remark(stock, _describe_overflow(job, stock))
    if not fitting:
        size = format_gigabytes(min(choice.gpu_bytes for choice in choices))
        yield Remark(stock, f"None of the compared choices fits. The smallest needs {size} GB, plus activations.")
        return

    remarks = list(_recommend(fitting, stock))
    advised = [remark.choice for remark in remarks]
    yield from remarks
    while remarks:  # for smaller GPUs, down to the user's own layout
        shards = min(remark.choice.shards for remark in remarks)
        remarks = list(_recommend([choice for choice in fitting if choice.shards > shards], stock))
        for choice, text, _ in remarks:
            if choice not in advised:
                advised.append(choice)
                condition = f"If you need the model sharded over {choice.shards} GPUs:"
                yield Remark(choice, f"{condition}\n{text}", recommends=True)
    yield from _compare_alternatives(advised, fitting)
    ddp = next((choice for choice in fitting if choice.shards < stock.shards), None)
    if job.wrapper == "hsdp" and ddp is not None:  # the share of the gathers in --compute is unknown
        yield Remark(ddp, _WITHOUT_GATHERS.format(format_gigabytes(ddp.gpu_bytes)))


def list_choices(job: PlanJob, rows: Sequence[Candidate], named: Sequence[str]) -> list[Choice]:
    """Return the stock setting and then the other choices that might win, simpler ones first."""
    on_one_host = not job.on_gpus and not job.spans_nodes  # elsewhere, "dense" is no faster than the stock setting
    exact = ["dense"] if on_one_host else []
    names = [*exact, *(name for name in named if name != "dense"), "sqrt8", "sqrt5"]
    local_steps = () if job.wrapper == "fsdp" else (FINE_TUNING, *FROM_SCRATCH)
    choices = _list_for_layout(replace(job, weights=None), job.wrapper, [*names, *local_steps], rows)
    with_weights = {row.name: row for row in rows if row.weights is not None}
    choices += [
        build_choice(job, with_weights[name], job.wrapper) for name in ("dense", *names) if name in with_weights
    ]
    for layout in job.list_less_sharded():
        choices += _list_for_layout(layout, job.wrapper, ["sqrt8", "sqrt5"], layout.predict_rows([]))
    return choices


def _list_for_layout(job: PlanJob, user_wrapper: str, names: list[str], rows: Sequence[Candidate]) -> list[Choice]:
    by_name = {row.name: row for row in rows if row.weights is None}
    choices = [build_choice(job, by_name[STOCK], user_wrapper)]
    layout_stock = None if job.wrapper == user_wrapper else choices[0]
    if job.spans_nodes or job.wrapper == "ddp":
        choices.append(build_one_node(job, user_wrapper))
    for name in dict.fromkeys(names):
        if name not in by_name and _is_worth_planning(job, name, choices):
            # On CPUs, the peak memory is estimated only together with the warnings.
            (by_name[name],) = job.predict_rows([name], warn=not job.on_gpus, with_stock=False)
        if name in by_name:
            choices.append(replace(build_choice(job, by_name[name], user_wrapper), layout_stock=layout_stock))
    return choices


def _is_worth_planning(job: PlanJob, name: str, choices: list[Choice]) -> bool:
    """Return whether the advice could mention this pipeline if its traffic were free. Planning it takes seconds."""
    stock, *others = choices
    rivals = [choice for choice in others if choice.fits(stock, job.gpu_memory) and choice.shards == stock.shards]
    best = choose([stock, *(choice for choice in rivals if choice.row.name != FINE_TUNING)])
    required_gain = MIN_BREAK_EVEN if name == DILOCO else ALLOWANCES.get(name, 1)
    return best.allowance * best.seconds > required_gain * job.compute


def _recommend(choices: list[Choice], stock: Choice) -> Iterator[Remark]:
    if not choices:
        return
    best = choose([choice for choice in choices if choice.row.name != FINE_TUNING])
    for_tuning = choose([choice for choice in choices if choice.row.name not in FROM_SCRATCH])
    if best is for_tuning:
        yield Remark(best, f"Use {_describe_choice(best, stock)}", recommends=True)
    else:
        yield Remark(best, f"To train from scratch, use {_describe_choice(best, stock)}", recommends=True)
        yield Remark(for_tuning, f"To fine-tune, use {_describe_choice(for_tuning, stock)}", recommends=True)


def _compare_alternatives(advised: list[Choice], choices: list[Choice]) -> Iterator[Remark]:
    best = advised[0]
    safe = choose([choice for choice in choices if choice.allowance == 1])
    if safe not in advised:
        text = f"The best choice that needs no extra steps is {safe.name}, at {duration(safe.seconds)} per step."
        yield Remark(safe, text)
    for choice in choices:
        if choice in (*advised, safe):  # already mentioned
            continue
        time, gain = duration(choice.seconds), best.allowance * best.seconds / choice.seconds
        if choice.name in ("one node", "one GPU", "one rank") and choice.seconds < best.seconds:
            yield Remark(choice, f"The same global batch would take only {time} on {choice.name}.")
        if choice.name == DILOCO and gain > MIN_BREAK_EVEN:
            text = f"{DILOCO} takes {time}, and wins if it needs under {gain:.3g} times the steps."
            yield Remark(choice, f"{text} The advice assumes {choice.allowance:.2g} times.")


def _describe_choice(choice: Choice, stock: Choice) -> str:
    ratio = f"{choice.seconds / stock.seconds:.2g} of the stock setting's {duration(stock.seconds)}"
    comparison = "and no other choice saves enough time" if choice is stock else ratio
    memory = f"It needs {format_gigabytes(choice.gpu_bytes)} GB per GPU, plus activations. " if choice.gpu_bytes else ""
    headline = f"{choice.name}: {duration(choice.seconds)} per step, {comparison}."
    text = "\n".join([headline, *_split_gain(choice, stock), f"{memory}{choice.cost}"])
    return "\n  ".join([text.strip(), *choice.code.splitlines()])


def _split_gain(choice: Choice, stock: Choice) -> Iterator[str]:
    """If `choice` changes the layout, yield a line on how much of its gain is the layout's and how much ptcollect's."""
    if (layout_stock := choice.layout_stock) is not None:
        layout_gain, own_gain = stock.seconds - layout_stock.seconds, layout_stock.seconds - choice.seconds
        saving = duration(layout_gain) if layout_gain > 0 else "nothing"
        text = f"The layout alone saves {saving}: {layout_stock.name} takes {duration(layout_stock.seconds)}."
        yield f"{text} ptcollect saves {own_gain / layout_stock.seconds:.0%} of that time, or {duration(own_gain)}."
    elif choice.row.name == STOCK and choice is not stock:
        yield "The gain does not need ptcollect."


def _describe_overflow(job: PlanJob, stock: Choice) -> str:
    sharded_bytes = replace(job, wrapper="fsdp", micro_batches=1).predict_gpu_bytes()
    if sharded_bytes >= job.gpu_memory:
        gpus = math.ceil(job.world * sharded_bytes / ((1 - ACTIVATION_SHARE) * job.gpu_memory))
        fix = f"Shard it over more GPUs, about {gpus} with --wrapper fsdp, or train fewer parameters, as LoRA does."
    elif job.wrapper == "fsdp":
        fix = "To keep the gradients sharded, reduce them in every backward pass. "
        fix += "Then omit --micro-batches, and pass the time of one micro-batch as --compute."
    else:
        fix = f"Shard it over all GPUs, with --wrapper fsdp, to need as little as {format_gigabytes(sharded_bytes)} GB."
    size = format_gigabytes(stock.gpu_bytes)
    return f"Your job needs {size} GB per GPU, and does not fit in {format_gigabytes(job.gpu_memory)} GB. {fix}"
