"""Flattening of pytrees into ``{path: tensor}`` dicts, and functions for the tensors' dtypes, layouts and memory."""
