"""Adapters that run pipelines in training loops: on plain modules, under DDP and FSDP2, and on parameters."""
