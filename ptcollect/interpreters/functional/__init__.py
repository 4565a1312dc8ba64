"""Pipelines under function transforms: differentiation, batching, `vmap` and `spmd`.

`dispatch` sends a call to `traced` when autograd or `torch.func` follows it. There `lifting` rewrites the pipeline:
local stages stay the torch code that they are, and what communicates becomes one operation of torch (`collective`),
with derivatives from `transposes` and with kernels for virtual ranks from `stacked`.
"""
