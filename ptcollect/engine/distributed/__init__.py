"""The engine that runs pipelines on torch.distributed process groups."""
