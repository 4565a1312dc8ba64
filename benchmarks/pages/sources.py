"""The commands that `remeasure` runs, and the commits at which they last ran."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from benchmarks.harness.hooks import read_results


class Source(NamedTuple):
    title: str
    command: str
    """What follows ``python -m benchmarks``."""
    keys: str | None = ""
    """A pattern for the entries of the results that the page shows; None if the whole file is one entry."""

    @property
    def name(self) -> str:
        """The name of the benchmark, and of its file in results/."""
        return self.command.split()[0]


SITE_CONTENDERS = ("torchft_16", "float32", "int8")
MEASURED = (
    Source("Training step", "link_speed --save"),
    Source("Gradient accumulation", "accumulation --save", "times"),
    Source("Other models", "fast_links --only steps shapes --save", "steps|shapes"),
    Source("Direct call", "direct_call --save"),
    Source("Time to a target loss", "race --phases final", "seed [1-9]"),
    Source(
        "Between sites",
        f"long_links --only distilgpt2 --contenders {' '.join(SITE_CONTENDERS)}",
        "|".join(SITE_CONTENDERS),
    ),
    Source("Experts", "exchanges --only experts --save", "experts"),
    Source("The core in plain torch", "core_speed --save"),
    Source("Fine-tuning", "finetune --link loopback --hooks all --save", "loopback"),
)
PREDICTED = (
    Source("Predicted step times", "predicted_steps --save"),
    Source("The host's time", "host_time --save"),
    Source("Device memory", "device_memory --save"),
    Source("One machine without NVLink", "one_machine --save"),
    Source("Nodes without NVLink", "pcie_nodes --save"),
    Source("Hooks and direct calls, predicted", "readme_chain --only steps --save", "steps"),
    Source("Sharded optimizers, predicted", "sharded_step --predict --save", "predicted"),
)
IN_RESULTS = (
    Source("Hooks and direct calls", "finetune_readme --save"),
    Source("One call", "readme_chain --only calls --save", "calls"),
    Source("Differentiable exchanges", "exchanges --only calls --save", "KB|MB"),
    Source("Sharded optimizers", "sharded_step --save", "100mbit"),
    Source("Sharded optimizers, fine-tuning", "finetune_sharded --save"),
    Source("GPU clusters", "cluster_cost scale models shards --save", "scale|models|shards"),
    Source("Failures", "chaos --out docs/images/chaos.png", None),
)
TIMINGS = MEASURED + PREDICTED + IN_RESULTS


def list_source_rows(sources: Iterable[Source]) -> Iterator[list[str]]:
    """Yield a table row for each benchmark in `sources`: its title, command, commits and torch releases."""
    for source in sources:
        title, command, keys = source
        results = read_results(source.name)
        runs = [results] if keys is None else [run for key, run in results.items() if re.search(keys, key)]
        commits = {re.sub(r"^(\w{7})\w*", r"`\1`", run["machine"]["revision"]) for run in runs}
        releases = {run["machine"]["torch"].removesuffix("+cpu") for run in runs}
        yield [title, f"`{command}`", ", ".join(sorted(commits)), ", ".join(sorted(releases))]
