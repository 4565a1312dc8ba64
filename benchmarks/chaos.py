"""Alias of `python -m benchmarks chaos`."""

from harness.alias import run_benchmark

run_benchmark("chaos")
