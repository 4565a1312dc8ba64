"""Measurements of links, codecs and pipelines, for ``python -m ptcollect bench`` and the benchmarks."""
