"""Pipelines inside FSDP2: between its shards, and between sharded replicas."""
