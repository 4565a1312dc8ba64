"""Alias of `python -m benchmarks collectives`."""

from harness.alias import run_benchmark

run_benchmark("collectives")
