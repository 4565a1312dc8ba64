"""Pytrees as tensors by path, and functions for their dtypes, layouts and memory."""
