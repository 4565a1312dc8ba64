"""Alias of `python -m benchmarks who_wins`."""

from harness.alias import run_benchmark

run_benchmark("who_wins")
