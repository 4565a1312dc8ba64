"""Lists the parts of the report, with their ranks, their time limits and their order."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from benchmarks.report.contenders import CODECS
from benchmarks.report.cuda_graphs import check_graphs
from benchmarks.report.host_time import measure_host
from benchmarks.report.kernel_bytes import check_bytes, check_long_vectors
from benchmarks.report.kernel_speed import fill_caches, measure_speed
from benchmarks.report.ranks import Layout
from benchmarks.report.results import Results
from benchmarks.report.runner import Part
from benchmarks.report.slow_link import measure_link
from benchmarks.report.steps import compare_steps
from benchmarks.report.text_training import TRAINED_CONTENDERS, train_on_text
from benchmarks.report.uses import check_uses

DEFAULT_PARTS = ("step", "bytes", "uses", "graphs", "speed", "host", "link")
"""The first words of the parts that run unless ``--parts`` is given. "training" alone takes minutes."""


def list_stages(results: Results) -> list[list[Part]]:
    """Return all parts, in stages. The parts of a stage run together, so a part that reads a clock has its own."""
    stages: list[list[Part]] = []
    untimed_steps = []
    for comparison in results.comparisons:
        name = "step" if comparison.layout.nodes == 1 else "step on two nodes"
        function = partial(compare_steps, comparison)
        if comparison.layout.shares_gpu:
            untimed_steps.append(Part(name, comparison.layout, 150, function))
        else:
            stages.append([Part(name, comparison.layout, 900, function)])
    if results.layout.device_type != "cuda":
        return stages

    single = Layout("cuda", 1, gpus=1, has_process_group=False)
    pair = Layout("cuda", 2, gpus=results.layout.gpus)
    four = replace(pair, ranks=4)
    # A rank that waits in NCCL uses up its turn on a shared GPU, which delays every other process. So the parts with
    # many small launches do not run beside the parts with many ranks.
    kernel_parts = [Part(f"bytes {name}", single, 120, partial(check_bytes, name)) for name in CODECS]
    return [
        *stages,
        [*untimed_steps, Part("speed warm-up", single, 90, fill_caches), *kernel_parts],
        [
            Part("uses on 2 nodes of 2 ranks", replace(four, nodes=2), 120, check_uses),
            Part("uses on 4 ranks", four, 120, check_uses),
            Part("uses on 2 ranks", pair, 120, check_uses),
            Part("graphs", pair, 120, check_graphs),
            Part("bytes beyond 2**31 elements", single, 90, check_long_vectors),
        ],
        [Part("speed", single, 90, measure_speed)],
        [Part("host", pair, 90, measure_host)],
        # With a GPU for each rank, NCCL would not use the sockets that the rate limit slows down.
        [Part("link", replace(pair, gpus=1), 90, measure_link)],
        [Part(f"training {name}", pair, 440, partial(train_on_text, name)) for name in TRAINED_CONTENDERS],
    ]


def select_parts(stages: list[list[Part]], names: list[str] | None, seconds: float | None) -> list[list[Part]]:
    """Return the parts that `names` select, or the default ones. `seconds` replaces their time limits.

    Raises:
        ValueError: one of `names` selects nothing.
    """
    all_parts = [part for stage in stages for part in stage]
    for name in names or ():
        if not any(_has_name(part, name) for part in all_parts):
            choices = ", ".join(repr(part.name) for part in all_parts)
            raise ValueError(f"expected one of {choices}, or its first word, got {name!r}")
    selected_stages = []
    for stage in stages:
        parts = [part for part in stage if any(_has_name(part, name) for name in names or DEFAULT_PARTS)]
        if parts:
            selected_stages.append([replace(part, seconds=seconds or part.seconds) for part in parts])
    return selected_stages


def _has_name(part: Part, name: str) -> bool:
    return name in (part.name, part.name.split()[0])
