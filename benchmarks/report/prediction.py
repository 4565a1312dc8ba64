"""What ``plan --backend nccl`` predicts for the contenders, from the compute time and the rates of this run."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import harmonic_mean

import torch

from benchmarks.report.contenders import HOOKS_BY_PRECISION, Contender
from benchmarks.report.measurements import Rates
from ptcollect.commands.arguments import read_pipeline
from ptcollect.commands.gpu_candidates import STOCK, compare_on_gpus
from ptcollect.engine.simulation.link import Link, two_level

_LATENCY = "10us"  # the default of plan within a node


@dataclass(frozen=True)
class Prediction:
    seconds: float
    """The whole step."""
    extra_bytes: int | None = None
    """The peak memory above that of torch's 16-bit hook; known only for pipelines."""


def predict_steps(
    contenders: dict[str, Contender], params: int, ranks: int, compute: float, rates: Rates, device: torch.device
) -> dict[str, Prediction]:
    """Return the prediction of each contender that `plan` has a model of."""
    predictions = {}
    for name, contender in contenders.items():
        link = Link(harmonic_mean([getattr(rates.bus, each) for each in contender.collectives]), _LATENCY)
        pipeline = "dense" if contender.pipeline is None else contender.pipeline
        candidates = compare_on_gpus(
            [(name, read_pipeline(pipeline) if isinstance(pipeline, str) else pipeline)],
            params,
            world=ranks,
            link=two_level(link, link, ranks),
            compute=compute,
            memory_bandwidth=rates.memory,
        )
        rows = {row.name: row for row in candidates}
        if contender.pipeline is not None:
            predictions[name] = Prediction(compute + rows[name].seconds, rows[name].total_bytes)
        elif contender.torch_hook in HOOKS_BY_PRECISION.values():
            predictions[name] = Prediction(compute + rows[STOCK].seconds)
        elif contender.torch_hook == "ddp":  # it sends what "dense" sends, without work in Python
            predictions[name] = Prediction(compute + rows[name].stages["transfer"])
    return predictions
