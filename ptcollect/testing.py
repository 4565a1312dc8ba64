"""Check a pipeline with custom stages against the laws that the built-in ones keep.

>>> import ptcollect as pc
>>> pc.testing.check_pipeline(pc.ring_reduce())
"""

from __future__ import annotations

import copy
import io
import math
import pickle
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import optree
import torch
from torch import Tensor

from ptcollect.functional.vmap import vmap
from ptcollect.leaves.dtypes import fractional, has_fractions, wide_dtype
from ptcollect.leaves.finite import all_finite
from ptcollect.leaves.traced import map_tensors, split_tensors
from ptcollect.leaves.tree import NAMESPACE, flatten
from ptcollect.planning.simulate import Simulation, simulate
from ptcollect.reducers.reducer import Reducer
from ptcollect.stages import pipeline as pipelines
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.transform import Wrapped
from ptcollect.state.checkpoint import common_part, own_part, pack_checkpoint
from ptcollect.state.layout import State
from ptcollect.state.slots import Slot
from ptcollect.step.resume import find_keepers
from ptcollect.transforms.error_feedback import ErrorFeedback
from ptcollect.value import whole_number

__all__ = ["check_pipeline"]

_SHAPES = {"fc.weight": (12, 10), "fc.bias": (13,), "scale": (), "empty": (0, 3)}


def check_pipeline(
    pipeline: Pipeline,
    *,
    like: Any = None,
    ranks: int = 3,
    axes: Mapping[str, int] | None = None,
    steps: int | None = None,
) -> None:
    """Simulate `pipeline` on random trees, and raise if it breaks one of the library's laws.

    It checks purity, determinism, that `consensus` and `merges` are declared truly, exact resume from a checkpoint and
    resume at another world size, that NaN propagates and leaves the state unchanged, that error feedback loses nothing,
    and declared transposes. It cannot know what the pipeline is meant to compute.

    Args:
        pipeline: a complete pipeline, with the custom stage or codec where you will use it.
        like: a tree whose structure, shapes and dtypes to use; by default a small one with odd shapes.
        ranks: the world size, from 2.
        axes: the dims of a mesh and their sizes, in place of `ranks`.
        steps: how many to take; by default two rounds and one step.

    Returns:
        None, if all laws hold.

    Raises:
        AssertionError: a law is broken; the message names it, where, and the likely fix.

    >>> import ptcollect as pc
    >>> @pc.reducer
    ... async def keeps_own(x, comm):
    ...     return x
    >>> pc.testing.check_pipeline(keeps_own())  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    AssertionError: keeps_own() breaks the law of agreement...
    """
    pipelines.check_pipeline("check_pipeline", pipeline, None, takes="pipeline")
    ranks = whole_number("check_pipeline(ranks=...)", math.prod(axes.values()) if axes else ranks, least=2)
    steps = whole_number("check_pipeline(steps=...)", 2 * pipeline.period + 1 if steps is None else steps)
    like = {path: torch.zeros(shape) for path, shape in _SHAPES.items()} if like is None else like
    trial = _Trial(pipeline, like, ranks, axes, torch.Generator().manual_seed(0))
    with torch.random.fork_rng(devices=[]):
        start = trial.draw_tree()
        states = [pipeline.init(start) for _ in range(ranks)]
        for step in range(steps):
            trees = [trial.draw_tree() for _ in range(ranks)]
            if 0 < step < steps - 1 and pipeline.quiet(step):  # the local steps of a long round are all alike
                states = trial.simulate(trees, states).states
                continue
            run = trial.check_purity(trees, states)
            trial.check_agreement(run, step)
            trial.check_resume(trees, states, run)
            trial.check_conservation(trees, states, run)
            trial.check_nan(trees, states, step)
            states = run.states
        trial.check_transposes()


@dataclass(frozen=True)
class _Trial:
    pipeline: Pipeline
    like: Any
    ranks: int
    axes: Mapping[str, int] | None
    generator: torch.Generator

    def draw_tree(self) -> Any:
        def draw(leaf: Tensor) -> Tensor:
            values = torch.randn(leaf.shape, generator=self.generator, dtype=wide_dtype(leaf.dtype), device="cpu")
            return (values if has_fractions(leaf) else values.abs() * 3).to(leaf.device, leaf.dtype)

        return map_tensors(draw, self.like)

    def simulate(self, trees: Sequence[Any], states: Sequence[State]) -> Simulation:
        # With a loss scale, skip_nonfinite does not warn of the NaN that is put in on purpose.
        scale = None if self.pipeline.works_on == "parameters" or all(map(_is_finite, trees)) else 1.0
        return simulate(self.pipeline, trees, states, axes=self.axes, loss_scale=scale)

    def require(self, holds: object, law: str, complaint: str) -> None:
        if not holds:
            raise AssertionError(f"{self.pipeline!r} breaks the law of {law} on {self.ranks} ranks: {complaint}")

    def require_equal(self, one: Any, other: Any, law: str, complaint: str) -> None:
        place = _find_difference(one, other)
        self.require(place is None, law, f"at {place}, {complaint}")

    def check_purity(self, trees: list[Any], states: list[State]) -> Simulation:
        inputs, random_state = copy.deepcopy({"trees": trees, "states": states}), torch.get_rng_state()
        run = self.simulate(trees, states)
        self.require_equal(inputs, {"trees": trees, "states": states}, "purity", "an input was changed in place")
        unchanged = torch.equal(random_state, torch.get_rng_state())
        self.require(unchanged, "purity", "it uses the global random generator; use Key.generator")
        shared = _find_storages(run.states) & _find_storages((trees, run.trees))
        self.require(not shared, "purity", "the state shares memory with a tree that the caller may change; clone it")
        again = self.simulate(trees, states)
        self.require_equal(_outputs(run), _outputs(again), "determinism", "a second run differs; keep it in the state")
        return run

    def check_agreement(self, run: Simulation, step: int) -> None:
        pipeline, keepers = self.pipeline, find_keepers(self.pipeline)
        sending = {stage.axis for stage in pipeline.all_stages() if stage.sends}
        if len(self.axes or ()) > 1 and (pipeline.uneven or sending != set(self.axes or ())):
            return  # ranks along another dim are meant to differ
        # At some steps only some leaves are averaged, and integers never are where it works on parameters.
        averages_all = not pipeline.in_fragments and not any(
            each.quiet(step) for each in pipeline.walk() if each.communicates
        )
        for rank in range(1, self.ranks):
            if pipeline.consensus and averages_all:
                one, other = (fractional(flatten(run.trees[index])[0]) for index in (0, rank))
                complaint = f"ranks 0 and {rank} differ in step {step}; if that is meant, declare consensus=False"
                self.require_equal(one, other, "agreement", complaint)
            shared = [common_part(run.states[index], keepers) for index in (0, rank)]
            complaint = f'the states of ranks 0 and {rank} differ, though `merges` says "same"'
            self.require_equal(shared[0], shared[1], "agreement", complaint)

    def check_resume(self, trees: list[Any], states: list[State], run: Simulation) -> None:
        if not self.pipeline.stateful:
            return
        keepers, file = find_keepers(self.pipeline), io.BytesIO()
        others = {rank: own_part(state, keepers) for rank, state in enumerate(states)}
        try:
            torch.save(pack_checkpoint(states[0], keepers, Slot(0, self.ranks), others), file)
            checkpoint = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        except (pickle.PickleError, AttributeError, TypeError):
            checkpoint = None
        self.require(checkpoint, "exact resume", "the state is not plain data; keep only dicts, tensors and numbers")
        resumed = self.simulate(trees, [checkpoint] * self.ranks)
        self.require_equal(_outputs(run), _outputs(resumed), "exact resume", "a resumed run differs; check `merges`")
        if self.axes is None and self.pipeline.consensus:  # a topology may exist for one world size only
            grown = self.simulate([*trees, trees[0]], [checkpoint] * (self.ranks + 1))
            self.require(_is_finite(grown.trees), "fitting state", "on one more rank it gives NaN; check `merges`")

    def check_conservation(self, trees: list[Any], states: list[State], run: Simulation) -> None:
        first, *rest = self.pipeline.sequence() or (self.pipeline,)
        if rest or not isinstance(first, Wrapped) or first.transform != ErrorFeedback():
            return
        if "residual" not in states[0][ErrorFeedback.name] or any(each.result != "mean" for each in first.reducers()):
            return
        for path in states[0][ErrorFeedback.name]["residual"]:
            before, after = (
                torch.stack(
                    [flatten(tree)[0][path] + state[ErrorFeedback.name]["residual"][path] for tree, state in side]
                )
                for side in (zip(trees, states, strict=True), zip(run.trees, run.states, strict=True))
            )
            self.require(
                (before - after).sum(0).norm() <= 1e-4 * (before.norm() + after.norm()),
                "conservation",
                f"results and residuals of {path!r} do not add up to the inputs; check comm.encode(at=, scale=)",
            )

    def check_nan(self, trees: list[Any], states: list[State], step: int) -> None:
        reducers = list(self.pipeline.reducers())
        if (
            self.pipeline.quiet(step)
            or self.pipeline.in_fragments
            or any(r.result not in ("mean", "sum") for r in reducers)
        ):
            return  # a robust mean is meant to drop it, and a fragment may not be sent now
        poisoned = copy.deepcopy(trees[0])
        for leaf in fractional(flatten(poisoned)[0]).values():
            leaf.view(-1)[-1:] = torch.nan
        run = self.simulate([poisoned, *trees[1:]], states)
        receivers = run.trees if self.pipeline.consensus and self.axes is None else run.trees[:1]
        gives_zeros = any(stage.skips_with == 0 for stage in self.pipeline.keepers)
        arrived = gives_zeros or _is_finite(poisoned) or not any(map(_is_finite, receivers))
        self.require(arrived, "NaN propagation", "a NaN of rank 0 was lost; a codec must decode NaN where it got one")
        is_clean = _is_finite(run.states) or not _is_finite(states)
        self.require(is_clean, "NaN propagation", "a NaN entered the state; pass it on to the reducer")

    def check_transposes(self) -> None:
        for stage in self.pipeline.reducers():
            if isinstance(stage, Reducer) and stage.factory.transpose is not None:
                x, y = torch.randn(2, self.ranks, 17, generator=self.generator, dtype=torch.float64, device="cpu")
                with torch.enable_grad():
                    result, _ = vmap(stage.update, axes=self.axes)(x.requires_grad_(), stage.init(x))
                    (pulled,) = torch.autograd.grad(result, x, y)
                matches = torch.isclose((result * y).sum(), (x * pulled).sum())
                self.require(matches, "derivatives", f"{stage!r} is not linear, or its transpose= is wrong")


def _outputs(run: Simulation) -> dict[str, Any]:
    return {"trees": run.trees, "states": run.states}


def _is_finite(tree: Any) -> bool:
    return all(map(all_finite, split_tensors(tree)[0]))


def _find_storages(tree: Any) -> set[int]:
    return {tensor.untyped_storage().data_ptr() for tensor in split_tensors(tree)[0] if tensor.numel()}


def _find_difference(one: Any, other: Any) -> str | None:
    """Return the first place where two trees differ."""
    accessors, values, structure = optree.tree_flatten_with_accessor(one, namespace=NAMESPACE)
    other_values, other_structure = optree.tree_flatten(other, namespace=NAMESPACE)
    if structure != other_structure:
        return "the keys"
    for accessor, a, b in zip(accessors, values, other_values, strict=True):
        if isinstance(a, Tensor) and not (a.shape == b.shape and ((a == b) | (a.isnan() & b.isnan())).all()):
            return accessor.codify("")
        if isinstance(a, (int, float, str)) and a != b:
            return accessor.codify("")
    return None
