"""The advice that ``plan`` prints below its table, by one rule for CPUs and GPUs.

A choice costs its step time, multiplied by a factor for the steps that it needs; docs/planning.md lists the factors.

1. List the choices from simple to complex: the stock setting, one node, the pipelines in ``--pipelines``, "sqrt8",
   "sqrt4", and local steps, which FSDP2 cannot take. For each layout that shards less than the user's, append the stock
   setting, one node, "sqrt8" and "sqrt4".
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

from collections.abc import Iterator, Sequence
from dataclasses import replace

from ptcollect.commands.candidates import Candidate
from ptcollect.commands.choices import Choice, build_choice, build_one_node
from ptcollect.commands.gpu_candidates import STOCK
from ptcollect.commands.job import GPU_BYTES, PlanJob
from ptcollect.commands.quantities import duration, format_gigabytes
from ptcollect.commands.steps_to_loss import ALLOWANCES, DILOCO, FINE_TUNING, FROM_SCRATCH

MARGIN = 1.05  # a smaller ratio of step times is within the error of the model
MIN_BREAK_EVEN = 1.25  # DiLoCo is not mentioned if it would have to converge faster than this
FOR_MUON = 'chain(error_feedback(), bucketize(), compress("sqrt4"), average())'
_UNDER_MUON = (
    f"Under Muon, attach {FOR_MUON!r} instead of sqrt4, with DDP or HSDP. "
    "That avoids most of the extra steps, and takes up to 8 more bytes per parameter on a rank."
)
_WITHOUT_GATHERS = (
    "The model also fits under DDP, with {} GB per GPU. DDP gathers no weights, so without NVLink it can be several "
    "times as fast as its row says. To compare, run again with --wrapper ddp, and one GPU's step time as --compute."
)

Remark = tuple[Choice, str]
"""A passage of the advice, after the choice that it is about."""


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
    fitting = [choice for choice in choices if choice.fits(stock)]
    if not stock.fits(stock):
        yield stock, _describe_overflow(job, stock)
    if not fitting:
        best = choose([choice for choice in choices if choice.shards == stock.shards])
        yield best, f"If your GPUs can hold it, the best choice is {best.name}, at {duration(best.seconds)} per step."
        return

    remarks = list(_recommend(fitting, stock))
    advised = [choice for choice, _ in remarks]
    yield from remarks
    while remarks:  # for smaller GPUs, down to the user's own layout
        shards = min(choice.shards for choice, _ in remarks)
        remarks = list(_recommend([choice for choice in fitting if choice.shards > shards], stock))
        for choice, text in remarks:
            if choice not in advised:
                advised.append(choice)
                yield choice, f"If you need the model sharded over {choice.shards} GPUs:\n{text}"
    yield from _compare_alternatives(advised, fitting)
    ddp = next((choice for choice in fitting if choice.shards < stock.shards), None)
    if job.wrapper == "hsdp" and ddp is not None:  # the share of the gathers in --compute is unknown
        yield ddp, _WITHOUT_GATHERS.format(format_gigabytes(ddp.gpu_bytes))
    if sqrt4 := next((choice for choice in advised if choice.row.name == "sqrt4"), None):
        yield sqrt4, _UNDER_MUON


def list_choices(job: PlanJob, rows: Sequence[Candidate], named: Sequence[str]) -> list[Choice]:
    """Return the stock setting and then the other choices that might win, simpler ones first."""
    on_one_host = not job.on_gpus and not job.spans_nodes  # elsewhere, "dense" is no faster than the stock setting
    exact = ["dense"] if on_one_host else []
    names = [*exact, *(name for name in named if name != "dense"), "sqrt8", "sqrt4"]
    local_steps = () if job.wrapper == "fsdp" else (FINE_TUNING, *FROM_SCRATCH)
    choices = _list_for_layout(replace(job, weights=None), job.wrapper, [*names, *local_steps], rows)
    with_weights = {row.name: row for row in rows if row.weights is not None}
    choices += [
        build_choice(job, with_weights[name], job.wrapper) for name in ("dense", *names) if name in with_weights
    ]
    for layout in job.list_less_sharded():
        choices += _list_for_layout(layout, job.wrapper, ["sqrt8", "sqrt4"], layout.predict_rows([]))
    return choices


def _list_for_layout(job: PlanJob, user_wrapper: str, names: list[str], rows: Sequence[Candidate]) -> list[Choice]:
    by_name = {row.name: row for row in rows if row.weights is None}
    choices = [build_choice(job, by_name[STOCK], user_wrapper)]
    if job.spans_nodes or job.wrapper == "ddp":
        choices.append(build_one_node(job, user_wrapper))
    for name in dict.fromkeys(names):
        if name not in by_name and _is_worth_planning(job, name, choices):
            (by_name[name],) = job.predict_rows([name], with_stock=False)
        if name in by_name:
            choices.append(build_choice(job, by_name[name], user_wrapper))
    return choices


def _is_worth_planning(job: PlanJob, name: str, choices: list[Choice]) -> bool:
    """Return whether the advice could mention this pipeline if its traffic were free. Planning it takes seconds."""
    stock, *others = choices
    rivals = [choice for choice in others if choice.fits(stock) and choice.shards == stock.shards]
    best = choose([stock, *(choice for choice in rivals if choice.row.name != FINE_TUNING)])
    required_gain = MIN_BREAK_EVEN if name == DILOCO else ALLOWANCES.get(name, 1)
    return best.allowance * best.seconds > required_gain * job.compute


def _recommend(choices: list[Choice], stock: Choice) -> Iterator[Remark]:
    if not choices:
        return
    best = choose([choice for choice in choices if choice.row.name != FINE_TUNING])
    for_tuning = choose([choice for choice in choices if choice.row.name not in FROM_SCRATCH])
    if best is for_tuning:
        yield best, f"Use {_describe_choice(best, stock)}"
    else:
        yield best, f"To train from scratch, use {_describe_choice(best, stock)}"
        yield for_tuning, f"To fine-tune, use {_describe_choice(for_tuning, stock)}"


def _compare_alternatives(advised: list[Choice], choices: list[Choice]) -> Iterator[Remark]:
    best = advised[0]
    safe = choose([choice for choice in choices if choice.allowance == 1])
    if safe not in advised:
        yield safe, f"The best choice that needs no extra steps is {safe.name}, at {duration(safe.seconds)} per step."
    for choice in choices:
        if choice in (*advised, safe):  # already mentioned
            continue
        time, gain = duration(choice.seconds), best.allowance * best.seconds / choice.seconds
        if choice.name in ("one node", "one GPU", "one rank") and choice.seconds < best.seconds:
            yield choice, f"The same global batch would take only {time} on {choice.name}."
        if choice.name == DILOCO and gain > MIN_BREAK_EVEN:
            text = f"{DILOCO} takes {time}, and wins if it needs under {gain:.3g} times the steps."
            yield choice, f"{text} The advice assumes {choice.allowance:.2g} times."


def _describe_choice(choice: Choice, stock: Choice) -> str:
    ratio = f"{choice.seconds / stock.seconds:.2g} of the stock setting's {duration(stock.seconds)}"
    comparison = "and no other choice saves enough time" if choice is stock else ratio
    memory = f"It needs {format_gigabytes(choice.gpu_bytes)} GB per GPU, plus activations. " if choice.gpu_bytes else ""
    text = f"{choice.name}: {duration(choice.seconds)} per step, {comparison}.\n{memory}{choice.cost}"
    return "\n  ".join([text.strip(), *choice.code.splitlines()])


def _describe_overflow(job: PlanJob, stock: Choice) -> str:
    fix = "Shard it over more GPUs." if job.wrapper == "fsdp" else "Shard it over all GPUs, with --wrapper fsdp."
    if replace(job, micro_batches=1).predict_gpu_bytes() < GPU_BYTES:
        fix = "To keep the gradients sharded, reduce them in every backward pass. "
        fix += "Then omit --micro-batches, and pass the time of one micro-batch as --compute."
    size = format_gigabytes(stock.gpu_bytes)
    return f"Your job needs {size} GB per GPU, and does not fit in {GPU_BYTES / 1e9:.0f} GB. {fix}"
