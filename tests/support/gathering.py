"""Helpers that gather and broadcast test values between ranks, much faster than pickling through `torch.save`."""

import io
import pickle

import torch
import torch.distributed as dist


class TensorPickler(pickle.Pickler):
    """Pickles a plain tensor as its storage and strides."""

    def reducer_override(self, x):
        is_plain = type(x) is torch.Tensor and x.is_cpu and x.layout == torch.strided
        if not is_plain or x.requires_grad or x.is_conj() or x.is_neg():
            return NotImplemented
        memory = torch.empty(0, dtype=torch.uint8).set_(x.untyped_storage()).numpy().tobytes()
        return restore_tensor, (memory, x.dtype, x.storage_offset(), tuple(x.shape), x.stride())


def restore_tensor(memory, dtype, *layout):
    storage = torch.UntypedStorage.from_buffer(memory, dtype=torch.uint8) if memory else torch.UntypedStorage()
    return torch.empty(0, dtype=dtype).set_(storage, *layout)


def serialize(value):
    TensorPickler(file := io.BytesIO()).dump(value)
    return file.getvalue()


def gather_objects(value, group=None):
    """Return `value` of every rank of the group."""
    messages = [None] * dist.get_world_size(group)
    dist.all_gather_object(messages, serialize(value), group)
    return [pickle.loads(message) for message in messages]


def at_rank_0(make):
    """Return rank 0's result of `make` on all ranks, so that only one of them spends the time."""
    messages = [serialize(make()) if dist.get_rank() == 0 else None]
    dist.broadcast_object_list(messages, src=0)
    return pickle.loads(messages[0])
