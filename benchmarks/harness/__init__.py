"""Shared by the benchmarks: emulated links, timing on ranks, statistics."""
