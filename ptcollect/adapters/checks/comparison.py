"""`Comparison`: finds out whether tensors differ between ranks, where it is unknown whether the other ranks ask too.

A collective would deadlock if only some ranks came, as when one rank trains alone. So the ranks meet in the store: the
first one posts samples, the others compare theirs with these, and all wait a few seconds for a difference.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Mapping
from contextlib import suppress

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.distributed_c10d import PrefixStore, Store

from ptcollect.foundation.leaves.dtensors import local, shard_of
from ptcollect.foundation.torch_internals.groups import get_store
from ptcollect.foundation.value import fingerprint

_TENSORS, _ELEMENTS = 256, 16  # a posting of about 100 kB
_TOLERANCE = 0.05  # of the norm; clipping on unlike processors changes the last bits, and other data changes all
_PATIENCE, _PAUSE = 5.0, 0.005  # seconds


class Comparison:
    """Compares samples of tensors between the global `ranks`, all of which must create it with the same `name`."""

    def __init__(self, ranks: frozenset[int], name: str) -> None:
        self._size, self._patience = len(ranks), _PATIENCE
        # Not a store, which would keep its port after the process group has been destroyed.
        self._prefix = ""
        if dist.is_initialized():
            prefix = f"ptcollect/comparison/{fingerprint(f'{sorted(ranks)} {name}').hex()}"
            with suppress(RuntimeError):  # the fake backend has no working store
                generation = get_store(dist.group.WORLD).add(f"{prefix}/rank {dist.get_rank()}", 1)
                self._prefix = f"{prefix}/{generation}"  # a store outlives trials, and under torchrun also processes

    def find_difference(self, occasion: str, tensors: Mapping[str, Tensor]) -> str | None:
        """Return a name in `tensors` that differs on a rank with the same `occasion`. This waits for the device."""
        if not (self._prefix and tensors and dist.is_initialized()):
            return None
        stride = math.ceil(len(tensors) / _TENSORS)
        names = list(tensors)[::stride]
        # A rank may hold another tensor, or another shard of it, under the same name.
        labels = {f"{name} {tensors[name].shape} {shard_of([tensors[name]])}": name for name in names}
        samples = {label: _sample(tensors[name]) for label, name in labels.items()}
        store = PrefixStore(f"{self._prefix}/{occasion}", get_store(dist.group.WORLD))
        with suppress(dist.DistError):  # the store's host has ended
            self._post(store, samples, labels)
            return self._await_difference(store)
        return None

    def _post(self, store: Store, samples: dict[str, list[float]], names: dict[str, str]) -> None:
        first = json.loads(store.compare_set("samples", "", json.dumps(samples)))
        differing = [label for label in samples if label in first and _are_apart(samples[label], first[label])]
        if differing:
            store.compare_set("difference", "", names[differing[0]])
        if store.add("ranks", 1) == self._size:
            store.delete_key("samples")

    def _await_difference(self, store: Store) -> str | None:
        deadline = time.monotonic() + self._patience
        while True:
            have_all_come = store.add("ranks", 0) >= self._size
            if store.check(["difference"]):
                return store.get("difference").decode()
            if have_all_come or time.monotonic() >= deadline:
                self._patience = _PATIENCE if have_all_come else 0.0  # a rank that trains alone waits only once
                return None
            time.sleep(_PAUSE)


def _sample(tensor: Tensor) -> list[float]:
    values = local(tensor).detach()
    values = (values.coalesce().values() if values.is_sparse else values).flatten()
    if not _spread(values).any():  # few rows of an embedding have a gradient
        values = values[values != 0]
    sample: list[float] = _spread(values).real.float().nan_to_num(0.0, 0.0, 0.0).tolist()
    return sample


def _spread(values: Tensor) -> Tensor:
    return values[:: len(values) // _ELEMENTS | 1]  # an odd stride reaches all columns of a matrix


def _are_apart(own: list[float], other: list[float]) -> bool:
    if len(own) != len(other):
        return True
    pair = torch.tensor([own, other], dtype=torch.float64, device="cpu")
    return bool(torch.dist(*pair) > _TOLERANCE * pair.norm(dim=1).max())
