"""Test error-feedback residuals stored in int8 or bf16: memory use, precision, and conversion between formats."""

from __future__ import annotations

import re
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import ptcollect as pc
from tests.support.codec_table import Books, residuals, run
from tests.support.costs import echo_group

SIGNS = (pc.compress("sign"), pc.ring_reduce())
STORES = {"int8": 1 / 254, "bf16": 2**-8}
"""The storage error, relative to a block's largest value (int8) or to the value itself (bf16)."""


def gradients(rank: int, step: int) -> dict[str, Tensor]:
    """Return random gradients: three leaves large enough for compressed residual storage, and one that is too small."""
    new = torch.Generator().manual_seed(100 * rank + step)
    shapes = {"w": (61, 70), "half": (4100,), "double": (2, 3000), "bias": (5,)}
    dtypes = {"half": torch.bfloat16, "double": torch.float64}
    return {path: torch.randn(shape, generator=new).to(dtypes.get(path)) for path, shape in shapes.items()}


def sum_residuals(pipeline: pc.Pipeline, states: Any) -> dict[str, Tensor]:
    """Return the sum over ranks of all decoded residuals, in float64 and by path."""
    total = {path: torch.zeros(leaf.numel(), dtype=torch.float64) for path, leaf in gradients(0, 0).items()}
    for state in states:
        for key, stage in pipeline.by_state_key.items():
            for path, e in stage.opened(state[key]).get("residual", {}).items():
                total[path] += e.flatten()
    return total


def largest(pipeline: pc.Pipeline, states: Any) -> float:
    return max(float(e.abs().max()) for state in states for e in sum_residuals(pipeline, [state]).values())


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("codec", [pc.codecs.int4(), pc.codecs.topk(0.25, chunk=8)], ids=repr)
def test_gradients_are_conserved_up_to_the_storage_precision(codec, store):
    pipeline = pc.chain(pc.error_feedback(store=store), pc.compress(codec), pc.ring_reduce())
    states, books, allowed = None, Books(3), 0.0
    for step in range(6):
        states, books = run(pipeline, 3, 1, books, states, first=step, make=gradients)
        allowed += 3 * 1.01 * largest(pipeline, states) * STORES[store]
    assert states is not None
    for path, rest in sum_residuals(pipeline, states).items():
        gap = float((books.gap([])[path].flatten() + rest).abs().max())
        assert gap <= allowed + 1e-4, path
        assert path == "bias" or gap > 1e-4, "nothing was rounded, so this test sees nothing"


@pytest.mark.parametrize(("store", "share"), [("int8", 0.256), ("bf16", 0.501)])
def test_int8_and_bf16_residuals_take_a_quarter_and_half_of_the_memory(store, share):
    params = {"w": torch.zeros(1000, 1000), "b": torch.zeros(1000)}
    wide, narrow = (
        sum(e.nbytes for _, e in residuals(pc.chain(pc.error_feedback(store=each), *SIGNS).init(params)))
        for each in (None, store)
    )
    assert narrow <= share * wide


class Peak(TorchDispatchMode):
    """A dispatch mode that tracks the peak bytes of newly allocated live tensors."""

    def __init__(self) -> None:
        super().__init__()
        self.bytes = 0
        self._there: dict[int, tuple[StorageWeakRef, int]] = {}

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = function(*args, **(kwargs or {}))
        given = {leaf.untyped_storage()._cdata for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)}
        for leaf in tree_leaves(out):
            if isinstance(leaf, Tensor) and leaf.untyped_storage()._cdata not in given:
                storage = StorageWeakRef(leaf.untyped_storage())
                self._there[storage.cdata] = storage, leaf.untyped_storage().nbytes()
        self._there = {at: each for at, each in self._there.items() if not each[0].expired()}
        self.bytes = max(self.bytes, sum(size for _, size in self._there.values()))
        return out


def test_a_step_never_holds_all_residuals_unpacked(monkeypatch):
    monkeypatch.setattr("ptcollect.engine.call.phases.choose_window", lambda *_: 2 << 20)  # scaled down with the model
    tree = {str(i): torch.randn(1 << 15) for i in range(24)}
    wide = 24 * 4 << 15  # bytes
    for store, most in ((None, 2.1), ("bf16", 1.2), ("int8", 0.75)):
        pipeline = pc.chain(pc.error_feedback(store=store), pc.compress("int4"), pc.ring_reduce())
        with echo_group(2):  # the fake peer sends the same values
            _, state = pipeline.update(tree, pipeline.init(tree))
            with Peak() as peak:
                pipeline.update(dict(tree), state, donate=True)
        before = sum(e.nbytes for _, e in residuals(state))
        assert before + peak.bytes <= most * wide, store


@pytest.mark.parametrize("store", STORES)
def test_metrics_and_summaries_report_the_norm_of_decoded_residuals(store):
    trees = [gradients(rank, 0) for rank in range(2)]
    norms = []
    for each in (None, store):
        pipeline = pc.chain(pc.error_feedback(store=each), *SIGNS)
        state = pc.simulate(pipeline, trees).states[0]
        norms.append(pc.metrics(state)["residual_norm"])
        found = re.search(r"error_feedback.residual +norm (\S+) in 4 tensors", pc.state_summary(state))
        assert found, pc.state_summary(state)
        assert float(found[1]) == pytest.approx(norms[-1], rel=0.01)
    assert norms[1] == pytest.approx(norms[0], rel=0.01)


def test_residual_values_survive_changes_of_storage_format_and_world_size():
    pieces = {step: pc.chain(pc.error_feedback(store=s), *SIGNS) for step, s in enumerate((None, "int8", "bf16", None))}
    pipeline = pc.piecewise(pieces)
    states, books = None, Books(3)
    for step in range(4):
        states, books = run(pipeline, 3, 1, books, states, first=step, make=gradients)
        for ranks in (3, 2, 5):
            now = sum_residuals(pipeline, pc.reshard(pipeline, states, ranks))
            for path, gap in books.gap([]).items():
                torch.testing.assert_close(now[path] * 3 / ranks, -gap.flatten(), rtol=0, atol=0.3)


def test_plan_includes_the_time_to_encode_and_decode_stored_residuals():
    sync = pc.chain(pc.error_feedback(0.9, mix=0.5, keep=0.1, store="int8"), *SIGNS)
    plain = pc.chain(pc.error_feedback(), *SIGNS)
    speed = {"int8": 1e6, "sign": 1e9}
    link = pc.Link(1e9, latency=0.01)  # longer than the host needs
    slow, fast = (pc.plan(each, {"w": (100, 100)}, world=4, link=link, codec_speed=speed) for each in (sync, plain))
    assert slow.bytes == fast.bytes
    assert slow.seconds - fast.seconds == pytest.approx(3 * 10_000 / 1e6, rel=0.01)  # read twice, written once
