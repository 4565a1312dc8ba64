"""Alias of `python -m benchmarks recipes`."""

from harness.alias import run_benchmark

run_benchmark("recipes")
