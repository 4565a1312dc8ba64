"""Sparse gradients, as embeddings produce them: COO tensors that store some rows of a table."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn


def build_sparse(rows: Tensor, values: Tensor, shape: Sequence[int]) -> Tensor:
    """Build a tensor of `shape` that stores `values` at `rows`, which are sorted and distinct."""
    return torch.sparse_coo_tensor(rows[None], values, tuple(shape), is_coalesced=True, check_invariants=False)


def sparse_zeros(shape: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Build a sparse tensor that stores no rows."""
    rows = torch.zeros(0, dtype=torch.int64, device=device)
    return build_sparse(rows, torch.zeros((0, *shape[1:]), dtype=dtype, device=device), shape)


def split_sparse(leaf: Tensor) -> tuple[Tensor, Tensor]:
    """Return the sorted, distinct row indices of `leaf` and the values of those rows."""
    leaf = leaf.coalesce() if leaf.sparse_dim() == 1 else leaf.to_dense().to_sparse(1)
    return leaf.indices()[0], leaf.values()


def predict_sparse(module: nn.Module | None, params: Mapping[str, Tensor]) -> frozenset[str]:
    """Name the `params` that belong to a sparse embedding of `module`."""
    layers = () if module is None else module.modules()
    tables = [layer for layer in layers if isinstance(layer, (nn.Embedding, nn.EmbeddingBag)) and layer.sparse]
    weights = {id(param) for table in tables for param in table.parameters(recurse=False)}
    return frozenset(name for name, param in params.items() if id(param) in weights)
