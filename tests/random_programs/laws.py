"""Asserts the laws of docs/design.md that need no expected values: purity, same shape and agreement."""

import math

import torch

from tests.random_programs.gradients import make_templates
from tests.support.oracle import same_bits


def have_same_bits(first, second):
    """Return whether two leaves are bitwise identical, apart from the signs and payloads of their NaNs."""
    if first is None or second is None:
        return first is second
    return same_bits(unify_nans(first), unify_nans(second))


def unify_nans(leaf):
    is_nan = leaf.isnan()
    return torch.where(is_nan, math.nan, leaf) if is_nan.any() else leaf


def check_purity(inputs, originals, results):
    """Law 1, on one rank. `originals` is a copy of `inputs` from before the call."""
    for path, leaf in inputs.items():
        assert have_same_bits(leaf, originals[path]), f"{path}: the input was changed"
        if leaf is not None and leaf.numel():
            assert leaf.data_ptr() != results[path].data_ptr(), f"{path}: the input is returned"


def check_strides(program, results):
    """Law 2, on one rank. A missing gradient, a weight of zero or autograd makes a leaf with gaps dense."""
    may_lose_gaps = program.missing or program.weights or program.adapter != "simulate"
    for path, template in make_templates(program).items():
        if results[path] is None or template.numel() <= 1:
            continue
        if may_lose_gaps and program.leaves[path].layout == "gaps":
            continue
        strides = results[path].stride()
        assert strides == template.stride(), f"{path}: strides {strides}, expected {template.stride()}"


def check_shapes(program, sent_paths, results):
    """Law 2, on all ranks: exactly the leaves that any rank has sent have a result, of their shape and dtype."""
    for rank, tree in enumerate(results):
        paths = [path for path in program.leaves if tree[path] is not None]
        assert paths == sent_paths, f"rank {rank} has results for {paths}, expected {sent_paths}"
        for path in paths:
            form, leaf = (tree[path].shape, tree[path].dtype), program.leaves[path]
            dtype = torch.float64 if has_float_mean(program, path) else leaf.dtype
            assert form == (leaf.shape, dtype), f"{path}: rank {rank} has {form}, expected {leaf} in {dtype}"


def has_float_mean(program, path):
    """Return whether `path` is an integer leaf that is averaged, and passes through no custom map."""
    is_routed_past = path in {"partition": ["p1"], "nested": ["p1", "p3"]}.get(program.route, [])
    has_custom_map = program.map == "linear" and not is_routed_past
    return program.leaves[path].dtype == torch.int64 and program.reducer != "sum" and not has_custom_map


def check_agreement(results):
    """Law 3."""
    for rank, tree in enumerate(results[1:], 1):
        assert tree.keys() == results[0].keys(), f"ranks 0 and {rank} have results for different leaves"
        for path, leaf in tree.items():
            assert have_same_bits(leaf, results[0][path]), f"{path}: ranks 0 and {rank} differ"
