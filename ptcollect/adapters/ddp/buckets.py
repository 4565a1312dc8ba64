"""The parameters and gradients in the buckets of DistributedDataParallel."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.distributed import GradBucket  # type: ignore[attr-defined]  # public, but not in its __all__

from ptcollect.adapters.model.arguments import name_parameters
from ptcollect.adapters.model.wrappers import find_ddps
from ptcollect.foundation.leaves.modules import without_wrappers
from ptcollect.foundation.torch_internals import cut
from ptcollect.foundation.torch_internals.models import ddp_bucketed_parameters, ddp_ignored_names, find_replicate_ddps


def find_managed(module: torch.nn.Module) -> dict[str, Tensor]:
    """Return the parameters whose gradients DDP delivers, whatever was frozen or unfrozen since it was built."""
    params = name_parameters(module)
    for ddp in find_ddps(params.values()):
        if module in (ddp, ddp.module) or ddp in find_replicate_ddps(module):
            managed = {id(param) for param in ddp_bucketed_parameters(ddp)}
            return {name: param for name, param in params.items() if id(param) in managed}
    ignored = {without_wrappers(name) for name in ddp_ignored_names(module)}
    return {name: param for name, param in params.items() if param.requires_grad and name not in ignored}


def split_bucket(bucket: GradBucket) -> list[Tensor]:
    """Return each parameter's gradient as a view of the bucket's buffer.

    This avoids ``bucket.gradients()``: torch 2.13 splits the buffer as if every parameter were real and row-major,
    which is wrong for complex ones (the buffer holds twice as many real elements) and for channels_last.
    """
    if bucket.buffer().is_sparse:  # the gradient of one parameter
        return [bucket.buffer()]
    params = bucket.parameters()
    flat = bucket.buffer().detach()
    if params[0].is_complex():
        flat = torch.view_as_complex(flat.view(-1, 2))
    return [
        view if param.is_contiguous() else view.as_strided(param.shape, _bucket_strides(param))
        for view, param in zip(cut(flat, params), params, strict=True)
    ]


def _bucket_strides(param: Tensor) -> tuple[int, ...]:
    """Strides of a gradient in DDP's bucket: the parameter's own if it is dense, row-major otherwise."""
    extent = 1 + sum((size - 1) * stride for size, stride in zip(param.shape, param.stride(), strict=True))
    return param.stride() if extent == param.numel() else torch.empty(param.shape, device="meta").stride()
