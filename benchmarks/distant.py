"""Alias of `python -m benchmarks distant`."""

from harness.alias import run_benchmark

run_benchmark("distant")
