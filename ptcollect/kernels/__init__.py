"""Fused kernels for codecs, and their memory pool. The eager code in `codecs` defines their results."""
