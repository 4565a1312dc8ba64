"""Makes the parameters of a program, and each rank's gradients in a step."""

import math

import torch

from tests.random_programs.options import SMALL_TAIL


def make_templates(program):
    """Return a tree of zeros with the leaves' shapes, dtypes and strides."""
    leaves = program.leaves.items()
    return {path: arrange(torch.zeros(leaf.shape, dtype=leaf.dtype), leaf.layout) for path, leaf in leaves}


def make_gradients(program, step):
    """Return every rank's tree, as it is passed to the pipeline: times the loss scale."""
    generator = torch.Generator().manual_seed(step.seed)
    trees = [{} for _ in range(program.world_size)]
    for path, leaf in program.leaves.items():
        for rank, gradient in enumerate(draw_rows(program, leaf, generator)):
            is_idle = step.weights is not None and step.weights[rank] == 0
            if is_idle:  # the mean over no samples, which a custom function would report as an overflow
                gradient.fill_(0 if program.before == "stateless" else math.nan)
            elif (rank, path) == (step.nan_rank, "p0"):
                gradient.view(-1)[-1] = math.nan
            trees[rank][path] = None if (path, rank) in step.absent else arrange(gradient, leaf.layout)
    return trees


def draw_rows(program, leaf, generator):
    """Return the gradients of one leaf, stacked over the ranks."""
    parts = (2,) if leaf.dtype.is_complex else ()
    uniform = torch.rand(program.world_size, *leaf.shape, *parts, generator=generator, dtype=torch.float64)
    is_integer = leaf.dtype == torch.int64
    magnitude = 1000 if is_integer else leaf.magnitude
    if program.values not in ("near 65504", "positive"):
        rows = (2 * uniform - 1) * magnitude
    elif program.values == "near 65504" and program.reducer == "sum":
        rows = balance_signs(program, (0.7 + 0.3 * uniform) * magnitude)
    else:
        rows = (0.7 + 0.3 * uniform) * magnitude
    if program.values == "large start" and not is_integer:
        rows.view(program.world_size, math.prod(rows.shape[1:]))[:, 4:] *= SMALL_TAIL
    if leaf.dtype.is_complex:
        rows = torch.view_as_complex(rows)
    return rows.to(leaf.dtype)


def balance_signs(program, rows):
    """Return rows whose total fits float16, although the sum of the first half may not."""
    rows[(program.world_size + 1) // 2 :] *= -1
    halves_cancel = program.world_size % 2 == 0 and not program.missing
    return rows if halves_cancel else rows / program.world_size


def arrange(tensor, layout):
    """Return a copy of `tensor` that is contiguous, permuted, or has a gap after each element."""
    if layout == "gaps" and tensor.numel() > 1:
        return torch.stack([tensor, tensor], -1)[..., 0]
    if layout == "permuted" and tensor.ndim == 4:
        return tensor.clone(memory_format=torch.channels_last)
    if layout == "permuted" and tensor.ndim > 1:
        return tensor.mT.clone(memory_format=torch.contiguous_format).mT
    return tensor.clone()
