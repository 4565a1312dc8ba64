"""The advice that ``plan`` prints below its table for CPUs."""

from __future__ import annotations

from collections.abc import Mapping

from ptcollect.commands.candidates import Candidate, format_attach, recommend_candidate
from ptcollect.commands.gpu_advice import suggest_sqrt4


def advise_on_loss(rows: list[Candidate], computing: float | None, texts: Mapping[str, str]) -> str:
    """Return advice on which candidate pipeline is predicted to reach the target loss soonest."""
    if computing is None:
        return "for advice, add the compute time of a step, as in --compute 1s"
    best = recommend_candidate(rows, computing)
    # Without a measurement, a pipeline may need as few steps as DDP.
    limit = best.time_to_loss(computing) / 1.1 - computing
    unknown = [row for row in rows if row.steps is None and row.seconds < limit]
    if unknown and best.name in ("dense", "one rank alone"):
        names = ", ".join(row.name for row in unknown)
        reason = "these may reach the same loss sooner, depending on how many steps they need"
        return f"compare the loss of a short run with {best.name}; {reason}: {names}"
    if best.name == "dense":
        return "use DDP as it is: no pipeline reaches the same loss much sooner"
    if best.name == "one rank alone":
        return "train on one machine: on this network, more ranks save little or no time"
    next_step = suggest_sqrt4(rows, computing) if best.name == "sqrt8" else []
    return "\n".join(["fastest to reach the same loss:", f"  {format_attach(best, texts)}", *next_step])


def advise_on_throughput(rows: list[Candidate], computing: float | None) -> str:
    """Return advice based on step time alone, for when the convergence of the pipelines is unknown."""
    advice = "convergence was measured only with 1M parameters on 4 ranks, so these are ranked by step time alone"
    advice += '; the manual\'s page "Which pipeline?" has further advice'
    if not computing:
        return advice
    shares = ", ".join(f"{row.name} {computing / (computing + row.seconds):.0%}" for row in rows)
    lines = [advice, f"share of the time spent computing, without overlap: {shares}"]
    return "\n".join(lines + suggest_sqrt4(rows, computing))
