"""The table that ``plan`` prints, with its title and legend. It fits in 80 columns, with one line per pipeline."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from ptcollect.commands.advice import Remark
from ptcollect.commands.choices import Choice
from ptcollect.commands.gpu_candidates import STOCK
from ptcollect.commands.job import ACTIVATION_SHARE, PlanJob
from ptcollect.commands.quantities import duration, format_gigabytes, format_number
from ptcollect.engine.simulation.gpu import VOCABULARY, StepCompute
from ptcollect.engine.simulation.link import Link, TwoLevel

WIDTH = 80
MAX_NAME_LENGTH = len("recipes.sparse_loco(10)")


def arrange_rows(choices: Sequence[Choice], advice: Sequence[Remark], *, by_loss: bool) -> list[Choice]:
    """Return `choices` and those that `advice` mentions: the advised ones, the stock settings, and then the others."""
    advised = [remark.choice for remark in advice if remark.recommends]
    mentioned = [remark.choice for remark in advice]
    mentioned += [choice.layout_stock for choice in mentioned if choice.layout_stock is not None]
    by_name = {choice.name: choice for choice in (*choices, *mentioned)}
    others = [choice for choice in by_name.values() if choice not in advised]
    others.sort(key=lambda choice: choice.allowance * choice.seconds)
    if by_loss:
        others.sort(key=estimate_time_to_loss)
    return advised + sorted(others, key=lambda choice: choice.row.name != STOCK)


def format_table(job: PlanJob, choices: Sequence[Choice], stock: Choice | None, *, by_loss: bool) -> str:
    """Return the table, with a line for each choice."""
    headings = [
        ("", "Choice"),
        ("Step", "time"),
        ("Ratio to", "stock"),
        ("MB between", "nodes") if job.spans_nodes else ("MB", "sent"),
        ("Memory", "GB" if job.on_gpus else "MB"),
        ("Time to", "loss") if by_loss else ("Extra", "steps"),
    ]
    table = [list(line) for line in zip(*headings, strict=True)]
    for choice in choices:
        row = choice.row
        marks = {"*": row.pipeline.period > 1, "!": bool(row.warnings), "x": _is_too_large(job, choice, stock)}
        bound = ">" if row.total_bytes is None else ""  # only the state is known if the ranks behave differently
        cpu_memory = bound + format_number((row.total_bytes or row.state_bytes) / 1e6)
        cells = [
            f"{choice.name} {''.join(mark for mark, applies in marks.items() if applies)}".rstrip(),
            duration(choice.seconds),
            format_number(choice.seconds / stock.seconds) if stock and stock.seconds else "",
            format_number((row.bytes_between_nodes if job.spans_nodes else row.bytes) / 1e6),
            format_gigabytes(choice.gpu_bytes) if job.on_gpus else cpu_memory,
            _format_convergence(choice, by_loss=by_loss),
        ]
        table.append(cells)

    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    gap = "  " if sum(widths) + 2 * (len(widths) - 1) <= WIDTH else " "
    lines = [gap.join([name.ljust(widths[0]), *map(str.rjust, cells, widths[1:])]) for name, *cells in table]
    lines.insert(2, "-" * len(lines[0]))
    return "\n".join(lines)


def label_long_names(rows: Sequence[Choice]) -> dict[str, str]:
    """Return a label such as ``[1]`` for each name that does not fit in the table."""
    names = [row.name for row in rows if len(row.name) > MAX_NAME_LENGTH or not row.name.isprintable()]
    return {name: f"[{number}]" for number, name in enumerate(names, start=1)}


def list_footnotes(job: PlanJob, choices: Sequence[Choice], stock: Choice | None) -> Iterator[str]:
    """Yield the short lines that explain the table's marks. The legend has the warnings, which are long."""
    if any(_is_too_large(job, choice, stock) for choice in choices):
        yield f"x Does not fit in {format_gigabytes(job.gpu_memory)} GB with room for activations."
    for choice in choices:
        if choice.row.pipeline.period > 1:
            yield f"* {choice.name} synchronizes every {choice.row.pipeline.period} steps."
    unmeasured: dict[str, str | None] = {}
    for choice in choices:
        unmeasured |= choice.row.unmeasured
    for name, stand_in in sorted(unmeasured.items()):
        remedy = "whose time is estimated" if stand_in is None else f"which gets the speed of {stand_in}"
        yield f"--codec-speed lacks {name}, {remedy}."


def _is_too_large(job: PlanJob, choice: Choice, stock: Choice | None) -> bool:
    return job.on_gpus and stock is not None and not choice.fits(stock, job.gpu_memory)


def format_legend(job: PlanJob, choices: Sequence[Choice], *, by_loss: bool) -> str:
    """Return the warnings about the table's rows, and the meaning of its columns."""
    rows = [choice.row for choice in choices]
    stock = "plain DDP" if job.is_plain_ddp_stock else f"{job.wrapper.upper()} with PyTorch's own bf16 reduction"
    memory = "the total per GPU" if job.on_gpus else "state plus peak buffers"
    lines = [f"! Warning for {choice.name}: {warning}" for choice in choices for warning in choice.row.warnings]
    lines += [f"The stock setting is {stock}.", f"Traffic is per rank and step. Memory is {memory}."]
    if by_loss:
        lines.append("Time to loss: until the loss that DDP reaches in 1000 steps. The advice is more cautious.")
    else:
        lines.append("Extra steps: a cautious estimate for the same loss, from small models.")
    if weights := next((row.weights for row in rows if row.weights is not None), None):
        lines.append(f"+ weights: also gathers the weights as {weights!r}.")
    return "\n".join(lines)


def list_assumptions(job: PlanJob, defaults: dict[str, str], *, has_nodes: bool) -> Iterator[str]:
    """Yield the assumptions that can change the advice. `defaults` has the values of the options not given."""
    if job.on_gpus:
        yield "The times are predictions; no GPU was measured. The defaults describe A100s."
        yield f"A GPU has {format_gigabytes(job.gpu_memory)} GB; see --gpu-memory."
        yield "Memory includes AdamW's state, but no activations."
        if job.param_dtype.itemsize < 4:
            yield "That state has the parameters' dtype. Master weights are not counted."
        room = format_gigabytes(ACTIVATION_SHARE * job.gpu_memory)
        yield f"Activations need {room} GB, or half of what your job leaves free, if less."
    else:
        yield "The ranks are CPUs with enough memory. For GPUs, pass --backend nccl."
    if defaults:
        yield f"Defaults in use: {', '.join(f'{option}={value}' for option, value in defaults.items())}."
    if not has_nodes:
        yield "Each rank is a node with a link of its own; see --ranks-per-node."
    if job.on_gpus and "--inside-bandwidth" in defaults:
        yield "A node has NVLink. PCIe gives 3 to 46 GB/s; measure it with bench."
    step = StepCompute(job.compute, job.params, job.frozen_params, job.micro_batches)
    yield f"Backward takes {step.backward_share:.0%} of --compute, and overlaps with transfers at no cost."
    if step.micro_batches > 1:
        yield f"Gradients are sent only in the last of {step.micro_batches} backward passes."
    if job.on_gpus:
        yield from _list_gpu_assumptions(job, step.embedding_share)
    elif job.codec_speed is None:
        yield "Every codec takes the CPU time of sqrt8; pass --codec-speed for your own."


def _list_gpu_assumptions(job: PlanJob, late_share: float) -> Iterator[str]:
    yield f"{late_share:.0%} of the gradients are sent after backward (an embedding of up to {VOCABULARY:,} tokens)."
    yield "The host needs about 0.3 ms per collective; hosts differ by a factor of two."
    if job.wrapper == "fsdp":
        yield "--compute excludes all traffic. FSDP2 gathers bfloat16 weights in every pass."
        yield "Weights are most of its traffic, and are compressed only with --weights sqrt8."
        return
    yield "Buffers take two buckets; a large embedding can add gigabytes."
    if job.wrapper == "hsdp":
        yield "--compute includes FSDP2's traffic within a node, which overstates DDP's time."
    else:
        yield "DDP has gradient_as_bucket_view=True. Local steps run between nodes, if any."


def describe_network(link: Link, world: int) -> str:
    """Format the bandwidth and latency of a link without per-pair values, with one line per network level."""
    if not isinstance(link, TwoLevel):
        return f"Network: {_describe_link(link)}"
    if link.ranks_per_node == world:
        return f"One node: {_describe_link(link.inside)}"
    within = f"\nWithin each node of {link.ranks_per_node}: {_describe_link(link.inside)}"
    return f"Between nodes: {_describe_link(link.between)}{within if link.ranks_per_node > 1 else ''}"


def _describe_link(link: Link) -> str:
    bits = 8 * link.bandwidth
    scale, unit = (1e9, "Gbit/s") if bits >= 1e9 else (1e6, "Mbit/s")
    rate = "unlimited bandwidth" if math.isinf(bits) else f"{format_number(bits / scale)} {unit}"
    overhead = f", {duration(link.message_overhead)} per message" if link.message_overhead else ""
    return f"{rate}, {duration(link.latency)} round trip{overhead}"


def estimate_time_to_loss(choice: Choice) -> float:
    """Return the seconds until the loss that DDP has after 1000 steps; infinite if the convergence is unknown."""
    steps = choice.row.steps or choice.row.allowance
    return math.inf if steps is None else 1000 * steps * choice.seconds


def _format_convergence(choice: Choice, *, by_loss: bool) -> str:
    if choice.row.allowance is None:
        return "unknown"
    return duration(estimate_time_to_loss(choice)) if by_loss else f"{choice.allowance - 1:.0%}"
