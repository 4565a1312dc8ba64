"""Transforms, which wrap a pipeline and process its input and output."""
