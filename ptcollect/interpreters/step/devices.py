"""Checks that ranks place their leaves compatibly: the same backend sends each leaf, and the buckets are the same.

The devices themselves may differ. On gloo, a rank on the CPU can work with one on a GPU.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping
from typing import NamedTuple

from ptcollect.errors import TreeMismatchError
from ptcollect.reducers.factory import Reducer
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.bucketize import Bucketize
from ptcollect.transforms.tiles import Tiles

_FIX = "use the same device placement on all ranks, and create placeholders with torch.zeros(..., device=device)"


class LeafDevices(NamedTuple):
    """The devices and dtypes of the leaves that one rank sends, excluding empty leaves."""

    devices: Mapping[str, str]
    """Path -> device, such as ``"cuda:1"``, in natural order."""
    dtypes: Mapping[str, Hashable]
    streamed: Collection[str]
    """The device types that have their own backend. All others are sent through the host."""

    def list_streamed(self) -> list[str]:
        """Return the paths of the leaves that are sent by a device backend such as NCCL, and not through the host."""
        return [path for path, device in self.devices.items() if get_device_type(device) in self.streamed]

    def group_leaves(self) -> dict[str, str]:
        """Map each leaf's path to the path of the first leaf that has the same dtype and device."""
        first: dict[Hashable, str] = {}
        return {path: first.setdefault((self.dtypes[path], device), path) for path, device in self.devices.items()}


def compare_placements(placements: Mapping[str, LeafDevices], *, has_buckets: bool) -> None:
    """Raise a TreeMismatchError if the ranks' leaves are on devices that lead to different backends or buckets.

    `placements` is keyed by the ranks' names.
    """
    (first, expected), *others = placements.items()
    streamed, groups = set(expected.list_streamed()), expected.group_leaves()
    for rank, found in others:
        for path in sorted(streamed.symmetric_difference(found.list_streamed())):
            raise TreeMismatchError(
                f"leaf {path!r}: {first} has it on {expected.devices[path]}, {rank} on {found.devices[path]}, so "
                f"different backends would send it; {_FIX}"
            )
        for path, leader in found.group_leaves().items() if has_buckets else ():
            if leader != groups[path]:
                other = groups[path] if leader == path else leader
                raise TreeMismatchError(
                    f"leaves {other!r} and {path!r}: {first} has them on {expected.devices[other]} and "
                    f"{expected.devices[path]}, {rank} on {found.devices[other]} and {found.devices[path]}, so their "
                    f"buckets would differ; {_FIX}"
                )


def may_use_buckets(pipeline: Pipeline) -> bool:
    """Return False if `pipeline` is known to make no buckets by device, as a reducer without `bucketize`."""
    has_other_sender = not all(isinstance(each, Reducer) for each in pipeline.reducers())  # such as `all_gather`
    return has_other_sender or any(isinstance(stage, (Bucketize, Tiles)) for stage in pipeline.all_stages())


def get_device_type(device: str) -> str:
    """Return ``"cuda"`` for ``"cuda:1"``."""
    return device.partition(":")[0]
