"""Alias of `python -m benchmarks decent_dp_speed`."""

from harness.alias import run_benchmark

run_benchmark("decent_dp_speed")
