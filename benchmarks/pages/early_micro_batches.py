"""The tables of examples/overlap_accumulation.py, from the results of `accumulation` and `early_steps`."""

from __future__ import annotations

from statistics import mean, median, stdev

from benchmarks.convergence.early_steps import LEARNING_RATES, list_steps
from benchmarks.harness.figures import Ratio, ratio
from benchmarks.harness.hooks import read_results
from benchmarks.pages.names import LINK_TITLES, name_contender
from benchmarks.pages.tables import format_table
from benchmarks.sync.accumulation import CONTENDERS, EARLY, LINKS, NO_SYNC

ATTACHED = ("sqrt8", "sqrt4")


def name_row(name: str) -> str:
    if name in EARLY:
        return f"the example, {name}"
    if name in ATTACHED:
        return f'`attach("{name}")`'
    return name if name == NO_SYNC else name_contender(name)


def compare_steps(link: str, name: str, rival: str) -> Ratio:
    seconds = read_results("accumulation")["times"]["seconds"][link]
    return ratio(seconds[name], seconds[rival])


def format_times() -> str:
    """Return the median step of each contender, and its ratio to the step without synchronization."""
    result = read_results("accumulation")["times"]
    rows = []
    for name in CONTENDERS:
        seconds = (f"{median(result['seconds'][link][name]):.1f}" for link in LINKS)
        ratios = ("" if name == NO_SYNC else str(compare_steps(link, name, NO_SYNC)) for link in LINKS)
        rows.append([name_row(name), *seconds, *ratios])
    links = [LINK_TITLES[link] for link in LINKS]
    table = format_table(["Seconds per step", *links, *(f"Over {NO_SYNC}, {link}" for link in links)], rows)
    count = len(result["seconds"][LINKS[0]][NO_SYNC])
    return f"{table}\n\nMedians of {count} steps on {result['machine']['cpu']}, with the range of each ratio."


def format_costs() -> str:
    """Return sentences with the example's memory and CPU time."""
    results = read_results("accumulation")
    example, attached = (results[f"memory, {name}"]["peak_bytes"] / 1e9 for name in ("4 early", "sqrt8"))
    seconds = {name: median(samples) for name, samples in results["codec"]["seconds"].items()}
    return (
        f"A rank's peak memory is {example:.2f} GB with 4 early micro-batches, "
        f'and {attached:.2f} GB under `attach("sqrt8")`. '
        f"Encoding, sending and decoding take {seconds['mean']:.2f} s of its CPU time per step, "
        f"or {seconds['mean'] / seconds['micro-batch']:.1f} micro-batches."
    )


def compare_times_to_loss(link: str, name: str, rival: str, learning_rate: float) -> str:
    """Multiply the ratio of the step times by each seed's ratio of the steps. Format the mean and standard error."""
    runs = f"sqrt8, {EARLY[name]}", f"{rival}, 0"
    ours, theirs = (list_steps(read_results("early_steps"), learning_rate, run) for run in runs)
    ratios = [compare_steps(link, name, rival).median * a / b for a, b in zip(ours, theirs, strict=True)]
    return f"{mean(ratios):.2f} ± {stdev(ratios) / len(ratios) ** 0.5:.2f}"


def format_times_to_loss() -> str:
    rows = [
        [
            f"{name} over {name_row(rival)}, {LINK_TITLES[link]}",
            f"{compare_steps(link, name, rival).median:.2f}",
            *(compare_times_to_loss(link, name, rival, rate) for rate in LEARNING_RATES),
        ]
        for link in reversed(LINKS)
        for rival in ATTACHED
        for name in EARLY
    ]
    return format_table(["The example", "Step", *(f"Time to the loss at {rate}" for rate in LEARNING_RATES)], rows)
