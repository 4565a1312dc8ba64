"""Reducers, the pipelines that combine the trees of all ranks."""
