"""The results as JSON: the machine, the methods, the ratios, and every sample behind them."""

from __future__ import annotations

import json
from dataclasses import asdict

from benchmarks.report.methods import describe_methods
from benchmarks.report.ratios import compute_ratios
from benchmarks.report.results import Results


def format_json(results: Results) -> str:
    content = {
        "machine": {"gpu": results.gpu, "environment": (results.environment or "").splitlines()},
        "method": describe_methods(results),
        "workload": results.workload,
        "is_complete": results.is_complete,
        "errors": results.errors,
        "skipped": results.skipped,
        "notes": results.notes,
        "ratios": compute_ratios(results),
        "checks": results.checks,
        "kernels": results.kernels,
        "quantizers": results.quantizers,
        "host_seconds": results.host_seconds,
        "transfer_seconds": results.transfer_seconds,
        "loss_curves": results.loss_curves,
        "rates": results.rates,
        "compute": results.compute,
        "comparisons": results.comparisons,
        "part_seconds": results.part_seconds,
    }
    return json.dumps(content, default=asdict, indent=1) + "\n"
