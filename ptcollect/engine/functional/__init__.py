"""Pipelines under function transforms: differentiation, batching, `vmap` and `spmd`.

`dispatch` sends a call to `traced` when autograd or `torch.func` tracks it. `lifting` then rewrites the pipeline: local
stages remain ordinary torch code, and each communicating stage becomes one autograd function (`collective`), with
derivatives from `transposes` and with kernels for virtual ranks from `stacked`.
"""
