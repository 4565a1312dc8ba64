"""Builds trees of meta tensors for `plan` from shapes, a module or a parameter count."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

import optree
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from ptcollect.foundation.leaves.modules import drop_frozen, parameters_of
from ptcollect.foundation.leaves.tree import NAMESPACE
from ptcollect.foundation.sizes import parse_count

Shapes: TypeAlias = dict[str, tuple[int, ...]]
"""The shapes of parameters, by path."""

_VOCABULARY = 50_257
_ARITHMETIC = {torch.add, torch.sub, torch.mul, Tensor.add, Tensor.sub, Tensor.mul}


class ShapeCache(TorchFunctionMode):
    """Remembers the result layouts of arithmetic on meta tensors, which torch derives slowly, in Python."""

    def __init__(self) -> None:
        self._layouts: dict[Any, tuple[torch.Size, tuple[int, ...], torch.dtype]] = {}

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func not in _ARITHMETIC or kwargs:
            return func(*args, **(kwargs or {}))
        operands = tuple(map(_describe_operand, args))
        if None in operands or not isinstance(args[0], Tensor):
            return func(*args)
        key = func, operands
        if key not in self._layouts:
            result = func(*args)
            self._layouts[key] = result.shape, result.stride(), result.dtype
        shape, strides, dtype = self._layouts[key]
        return torch.empty_strided(shape, strides, dtype=dtype, device="meta")


def _describe_operand(operand: Any) -> Any:
    """Return the layout cache key of `operand`, or None unless it is a number or a plain meta tensor."""
    if type(operand) is Tensor and operand.is_meta and not operand.requires_grad:
        return operand.shape, operand.stride(), operand.dtype
    return type(operand) if isinstance(operand, (int, float)) else None


def build_meta_tree(params: Any) -> Any:
    """Convert `params` to a tree of meta tensors. It is a tree of tensors or shapes, a module, or a parameter count.

    Raises:
        ValueError: the parameter count is invalid.
        TypeError: a leaf is neither a tensor nor a shape.
    """
    if isinstance(params, torch.nn.Module):
        params = drop_frozen(parameters_of(params))
    if isinstance(params, (int, str)) and not isinstance(params, bool):
        params = build_transformer_shapes(params)
    return optree.tree_map(_leaf, params, is_leaf=_is_shape, none_is_leaf=True, namespace=NAMESPACE)


def _is_shape(node: Any) -> bool:
    return isinstance(node, torch.Size) or (
        type(node) in (tuple, list) and bool(node) and all(isinstance(size, int) for size in node)
    )


def _leaf(leaf: Any) -> Tensor | None:
    if leaf is None:
        return None
    if isinstance(leaf, Tensor):
        return torch.empty_strided(leaf.shape, leaf.stride(), dtype=leaf.dtype, device="meta")
    if _is_shape(leaf):
        return torch.empty(tuple(leaf), dtype=torch.float32, device="meta")
    raise TypeError(f"params: expected tensors or shapes such as (768, 768), got {type(leaf).__name__}: {leaf!r}")


def build_transformer_shapes(params: int | str) -> Shapes:
    """Return the parameter shapes, by path, of a decoder-only transformer with exactly `params` parameters.

    Width and depth grow together as in the GPT-2 and GPT-3 families; what the blocks and the embedding do not use up
    is one vector. Fewer than a million parameters are one leaf.
    """
    total = parse_count(params, "params")
    if total < 1_000_000:
        return {"weight": (total,)}
    width = 128
    while (
        _count_block_parameters(width + 128, _depth(width + 128)) + (width + 128) * min(_VOCABULARY, width * 40)
        <= total
    ):
        width += 128
    vocabulary = min(_VOCABULARY, width * 40)
    depth = max(1, (total - vocabulary * width - 2 * width) // _count_block_parameters(width, 1))
    shapes: Shapes = {"embedding.weight": (vocabulary, width)}
    for block in range(depth):
        for name, shape in _block(width).items():
            shapes[f"blocks.{block}.{name}"] = shape
    shapes |= {"norm.weight": (width,), "norm.bias": (width,)}
    rest = total - _count_block_parameters(width, depth) - vocabulary * width - 2 * width
    if rest < 0:  # too few for one block of that width
        return {"weight": (total // 128, 128), **({"bias": (total % 128,)} if total % 128 else {})}
    return {**shapes, "positions.weight": (rest,)} if rest else shapes


def _depth(width: int) -> int:
    return max(1, width // 64)


def _count_block_parameters(width: int, depth: int) -> int:
    return depth * (12 * width * width + 13 * width)


def _block(width: int) -> Shapes:
    return {
        "norm1.weight": (width,),
        "norm1.bias": (width,),
        "attention.qkv.weight": (3 * width, width),
        "attention.qkv.bias": (3 * width,),
        "attention.out.weight": (width, width),
        "attention.out.bias": (width,),
        "norm2.weight": (width,),
        "norm2.bias": (width,),
        "mlp.up.weight": (4 * width, width),
        "mlp.up.bias": (4 * width,),
        "mlp.down.weight": (width, 4 * width),
        "mlp.down.bias": (width,),
    }
