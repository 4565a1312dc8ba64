"""Pipelines inside DistributedDataParallel."""
