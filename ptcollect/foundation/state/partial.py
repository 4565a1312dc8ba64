"""Error-feedback residuals that cover only some FSDP2 shards of a parameter (checkpoint format 4).

Such a residual has a key like ``"fc.weight [shards 3:64:8 of 64, shape 4096x1024, times 8.0]"``. The key names the
shards and a scale factor, which is needed because one residual represents several ranks. Checkpoints and `reshard`
therefore add up only residuals of the same shards, and the key is enough to expand a residual to the full shape.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Sequence

from torch import Tensor
from torch.nn.functional import pad

from ptcollect.foundation.state import spans
from ptcollect.foundation.state.layout import Keeper, State

_KEY = re.compile(r"(.*) \[shards (\d+):(\d+):(\d+) of (\d+), shape ([\dx]+), times (\S+)\]")


def name_partial(path: str, shards: range, count: int, shape: Sequence[int], factor: float) -> str:
    """Return the state key of a residual that covers only `shards` out of a leaf's `count` shards."""
    where = f"shards {shards.start}:{min(shards.stop, count)}:{shards.step} of {count}"
    return f"{path} [{where}, shape {'x'.join(map(str, shape))}, times {float(factor)}]"


def read_path(key: str) -> str:
    """Return the path of the leaf that a residual belongs to."""
    match = _KEY.fullmatch(key) or spans.KEY.fullmatch(key)
    return key if match is None else match[1]


def complete_residuals(own: State, stage: Keeper, paths: Collection[str]) -> State:
    """Return the stage state `own` with the residuals of the tensors `paths` expanded to their full shapes.

    This converts residuals that were saved for only some shards or element ranges.
    """
    residuals = own.get("residual")
    if not isinstance(residuals, dict):
        return own
    if any((match := spans.KEY.fullmatch(str(key))) and match[1] in paths for key in residuals):
        unpacked = spans.expand_spans(spans.read_spans(residuals, paths))
        own = {**own, **stage.closed({"residual": unpacked})}
        residuals = own["residual"]
    matches = [match for key in residuals if (match := _KEY.fullmatch(str(key))) and match[1] in paths]
    if not matches:
        return own
    replaced = {name for match in matches for name in match.group(0, 1) if name in residuals}
    opened = stage.opened({"residual": {key: residuals[key] for key in replaced}})["residual"]
    whole: dict[str, Tensor] = {}
    for match in matches:
        expanded = _expand(opened[match[0]], match)
        earlier = whole.get(match[1], opened.get(match[1]))
        whole[match[1]] = expanded if earlier is None else expanded.add_(earlier.view_as(expanded).to(expanded))
    kept = {key: each for key, each in residuals.items() if key not in replaced}
    return {**own, "residual": kept | stage.closed({"residual": whole})["residual"]}


def _expand(residual: Tensor, match: re.Match[str]) -> Tensor:
    start, stop, step, count = map(int, match.group(2, 3, 4, 5))
    shape = list(map(int, match[6].split("x")))
    whole = residual.new_zeros(count, -(-shape[0] // count) * math.prod(shape[1:]))
    rows = whole[start:stop:step]
    padded = pad(residual.reshape(-1), (0, rows.numel() - residual.numel()))  # the last shards may be shorter
    rows.copy_(padded.view(rows.shape) * float(match[7]))
    return whole.view(-1)[: math.prod(shape)].view(shape)
