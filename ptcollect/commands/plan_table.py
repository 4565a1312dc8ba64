"""The table that ``plan`` prints, with its title and legend. It fits in 80 columns, with one line per pipeline."""

from __future__ import annotations

import math
from collections.abc import Sequence

from ptcollect.commands.candidates import Candidate
from ptcollect.commands.gpu_candidates import STOCK
from ptcollect.commands.job import PlanJob
from ptcollect.commands.quantities import duration, format_number
from ptcollect.interpreters.planning.gpu_step import VOCABULARY, StepCompute
from ptcollect.interpreters.planning.link import Link, TwoLevel

WIDTH = 80
MAX_NAME_LENGTH = len("recipes.sparse_loco(10)")


def format_table(rows: Sequence[Candidate], compute: float, *, by_loss: bool, on_gpus: bool) -> str:
    """Return the table for a step that computes for `compute` seconds."""
    baseline_name = STOCK if on_gpus else "dense"
    baseline = next((compute + row.seconds for row in rows if row.name == baseline_name), None)
    table = [
        ["", "Step", "Ratio to", "MB", "Msgs", "Memory", "Time to" if by_loss else "Extra"],
        ["Pipeline", "time", "stock" if on_gpus else "dense", "sent", "sent", "MB", "loss" if by_loss else "steps"],
    ]
    for row in rows:
        seconds = compute + row.seconds
        marks = ("*" if row.pipeline.period > 1 else "") + ("!" if row.warnings else "")
        cells = [
            f"{row.name} {marks}".rstrip(),
            duration(seconds),
            format_number(seconds / baseline) if baseline else "",
            format_number(row.bytes / 1e6),
            format_number(row.messages),
            "unknown" if row.total_bytes is None else format_number(row.total_bytes / 1e6),
            _format_time_to_loss(row, compute) if by_loss else _format_extra_steps(row),
        ]
        table.append(cells)

    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    gap = "  " if sum(widths) + 2 * (len(widths) - 1) <= WIDTH else " "
    lines = [gap.join([name.ljust(widths[0]), *map(str.rjust, cells, widths[1:])]) for name, *cells in table]
    lines.insert(2, "-" * len(lines[0]))
    return "\n".join(lines)


def label_long_names(rows: Sequence[Candidate]) -> dict[str, str]:
    """Return a label such as ``[1]`` for each name that does not fit in the table."""
    names = [row.name for row in rows if len(row.name) > MAX_NAME_LENGTH or not row.name.isprintable()]
    return {name: f"[{number}]" for number, name in enumerate(names, start=1)}


def format_legend(rows: Sequence[Candidate], *, by_loss: bool, on_gpus: bool, has_nodes: bool) -> str:
    """Return the meaning of the table's columns and marks."""
    memory = "the peak above stock" if on_gpus else "state plus peak buffers"
    lines = [f"Traffic is per rank and step. Memory is {memory}."]
    if has_nodes:
        lines.append("Traffic includes the links within a node, so a faster pipeline can send more.")
    if by_loss:
        lines.append("Time to loss: until the loss that DDP reaches in 1000 steps. The advice is more cautious.")
    else:
        lines.append("Extra steps: a cautious estimate for the same loss, from small models.")
    if weights := next((row.weights for row in rows if row.weights is not None), None):
        lines.append(f"All rows but stock also gather the weights as {weights!r}.")
    if periods := [str(row.pipeline.period) for row in rows if row.pipeline.period > 1]:
        lines.append(f"* Local steps between synchronizations, from the top: {', '.join(periods)}.")
    lines += [f"! Warning for {row.name}: {warning}" for row in rows for warning in row.warnings]
    return "\n".join(lines)


def describe_assumptions(job: PlanJob, *, has_nodes: bool) -> str:
    """Return the text that lists the assumptions behind the predicted step times."""
    if not job.on_gpus:
        codecs = "" if job.codec_speed else " The table omits codec time; pass --codec-speed to add it."
        return f"Only the advice allows for overlap with backward, so its times differ from the table's.{codecs}"
    step = StepCompute(job.compute, job.params, job.frozen_params, job.micro_batches)
    share = step.embedding_share
    lines = [
        "These are predictions; no GPU was measured. They assume:",
        f"- Backward takes {step.backward_share:.0%} of --compute, and overlaps with transfers at no cost.",
        f"- {share:.0%} of the gradients are sent after backward (an embedding of up to {VOCABULARY:,} tokens).",
        "- The host needs about 0.4 ms per collective; hosts differ by a factor of two.",
    ]
    if step.micro_batches > 1:
        lines.append(f"- Gradients are sent only in the last of {step.micro_batches} backward passes.")
    if job.wrapper == "fsdp":
        lines.append("- All rows reduce in bfloat16, and gather weights in every forward and backward.")
        lines.append("- Weights are most of the traffic, and are compressed only with --weights sqrt8.")
    else:
        lines.append("- Buffers take two buckets; a large embedding can add gigabytes.")
    if not has_nodes:
        lines.append("- Each GPU has a link of its own, and no NVLink; see --ranks-per-node.")
    elif job.wrapper == "hsdp":
        lines.append("- All rows reduce in bfloat16. --compute includes FSDP2's traffic within a node.")
    elif job.wrapper == "ddp":
        lines.append('- On several nodes, local steps run with group="nodes".')
    return "\n".join(lines)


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


def _format_extra_steps(row: Candidate) -> str:
    return "unknown" if row.allowance is None else f"{row.allowance - 1:.0%}"


def _format_time_to_loss(row: Candidate, compute: float) -> str:
    return "unknown" if row.steps is None else duration(1000 * row.time_to_loss(compute))
