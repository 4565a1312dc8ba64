"""Fused kernels for codecs, and the memory they work on. The eager code in `codecs` defines their results."""
