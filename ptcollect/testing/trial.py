"""The invariants (laws) that `check_pipeline` checks on simulated steps of a whole pipeline."""

from __future__ import annotations

import copy
import io
import math
import pickle
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import optree
import torch
from torch import Tensor

from ptcollect.engine.functional.vmap import vmap
from ptcollect.engine.simulation.simulate import Simulation, simulate
from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.dtypes import has_fractions, select_floating, wide_dtype
from ptcollect.foundation.leaves.finite import all_finite
from ptcollect.foundation.leaves.traced import map_tensors, split_tensors
from ptcollect.foundation.leaves.tree import NAMESPACE, flatten
from ptcollect.foundation.state.checkpoint import common_part, own_part, pack_checkpoint
from ptcollect.foundation.state.formats import reset_owner
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.slots import Slot
from ptcollect.reducers.factory import Reducer
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.transform import Wrapped
from ptcollect.transforms.error_feedback import ErrorFeedback
from ptcollect.transforms.orthonormal import draw_basis

COMPRESSOR_FIX = (
    "return the result of reduce_compressed unchanged, and pass it a decompress that is linear, and the same on all "
    "ranks"
)


@dataclass(frozen=True)
class Trial:
    """A pipeline under test, with its simulated ranks, a generator of random inputs, and the invariant checks."""

    pipeline: Pipeline
    like: Any
    ranks: int
    axes: Mapping[str, int] | None
    nodes: int | Sequence[int | str] | None
    generator: torch.Generator

    def draw_tree(self) -> Any:
        def draw(leaf: Tensor) -> Tensor:
            values = torch.randn(leaf.shape, generator=self.generator, dtype=wide_dtype(leaf.dtype), device="cpu")
            return (values if has_fractions(leaf) else values.abs() * 3).to(leaf.device, leaf.dtype)

        return map_tensors(draw, self.like)

    def simulate(self, trees: Sequence[Any], states: Sequence[State]) -> Simulation:
        # With a loss scale, skip_nonfinite does not warn of the NaN that is put in on purpose.
        scale = None if self.pipeline.works_on == "parameters" or all(map(_is_finite, trees)) else 1.0
        params, nodes = draw_params(self.pipeline, trees), self._list_nodes(len(trees))
        return simulate(self.pipeline, trees, states, params, axes=self.axes, nodes=nodes, loss_scale=scale)

    def _list_nodes(self, ranks: int) -> int | Sequence[int | str] | None:
        """Return the node layout for `ranks` ranks; at twice the world size, the nodes are duplicated."""
        if isinstance(self.nodes, Sequence) and ranks > self.ranks:
            return [f"{copy}: {label!r}" for copy in range(2) for label in self.nodes]
        return self.nodes

    def require(self, holds: object, law: str, complaint: str) -> None:
        if not holds:
            ranks = f"{self.ranks} ranks" if self.nodes is None else f"{self.ranks} ranks with nodes={self.nodes}"
            raise AssertionError(f"{self.pipeline.as_typed} failed the check for {law} on {ranks}: {complaint}")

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
        self.require_equal(
            _outputs(run),
            _outputs(again),
            "determinism",
            "a second run with the same inputs gave a different result; keep everything that changes between calls in "
            "the pipeline state",
        )
        return run

    def check_agreement(self, run: Simulation, step: int) -> None:
        pipeline, keepers = self.pipeline, self.pipeline._saved_keepers
        sending = pipeline._traits.sent_dims
        axes = self.axes or ()
        if len(axes) > 1 and (pipeline.uneven or sending != set(axes)):
            return  # ranks along another dim are meant to differ
        # At some steps only some leaves are averaged, and integers never are where it works on parameters.
        senders = [each for each in pipeline.walk() if each.communicates]
        averages_all = not pipeline.in_fragments and not any(each.quiet(step) for each in senders)
        for rank in range(1, self.ranks):
            if pipeline.consensus and averages_all:
                one, other = (select_floating(flatten(run.trees[index])[0]) for index in (0, rank))
                complaint = f"ranks 0 and {rank} differ in step {step}; if that is intended, declare consensus=False"
                self.require_equal(one, other, "agreement", complaint)
            shared = [common_part(run.states[index], keepers) for index in (0, rank)]
            complaint = f'the states of ranks 0 and {rank} differ, though `merges` says "same"'
            self.require_equal(shared[0], shared[1], "agreement", complaint)

    def check_resume(self, trees: list[Any], states: list[State], run: Simulation) -> None:
        if not self.pipeline.stateful:
            return
        keepers, file = self.pipeline._saved_keepers, io.BytesIO()
        others = {rank: own_part(state, keepers) for rank, state in enumerate(states)}
        try:
            torch.save(pack_checkpoint(states[0], keepers, Slot(0, self.ranks), others), file)
            checkpoint = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        except (pickle.PickleError, AttributeError, TypeError):
            checkpoint = None
        self.require(checkpoint, "exact resume", "the state is not plain data; keep only dicts, tensors and numbers")
        resumed = self.simulate(trees, [checkpoint] * self.ranks)
        self.require_equal(
            _outputs(run),
            _outputs(resumed),
            "exact resume",
            "a run resumed from a checkpoint differs from the original; check `merges` of the custom stage",
        )
        if self.axes is None and self.pipeline.consensus:  # a topology may exist for one world size only
            sizes = (self.ranks + 1, 2 * self.ranks) if self.nodes is None else (2 * self.ranks,)
            for size in sizes:
                if all(_accepts_size(stage, size) for stage in self.pipeline.reducers()):
                    note = (
                        f"check_pipeline resumed a checkpoint of {self.ranks} ranks on {size}; if a reducer needs "
                        "certain world sizes, declare them with @pc.reducer(check=...)"
                    )
                    with _add_note(note):
                        grown = self.simulate((trees * 2)[:size], [checkpoint] * size)
                    self.require(
                        _is_finite(grown.trees),
                        "resharding",
                        "resuming at a larger world size gives NaN or Inf; check `merges` of the custom stage",
                    )
                    break

    def check_conservation(self, trees: list[Any], states: list[State], run: Simulation) -> None:
        first, *rest = self.pipeline.sequence() or (self.pipeline,)
        if rest or not isinstance(first, Wrapped) or first.transform != ErrorFeedback():
            return
        if "residual" not in states[0][ErrorFeedback.name] or any(each.result != "mean" for each in first.reducers()):
            return
        has_compressor = any(stage.loses and not stage.is_builtin for stage in first.all_stages())
        if has_compressor:
            complaint = "finite inputs gave NaN or Inf; check how the compressor treats empty leaves and scalars"
            self.require(_is_finite(run.trees), "conservation", complaint)
        fix = COMPRESSOR_FIX if has_compressor else "check comm.encode(at=, scale=)"
        for path in states[0][ErrorFeedback.name]["residual"]:
            before, after = _add_residuals(trees, states, path), _add_residuals(run.trees, run.states, path)
            adds_up = (before - after).sum(0).norm() <= 1e-4 * (before.norm() + after.norm())
            complaint = f"results and residuals of {path!r} do not add up to the inputs; {fix}"
            self.require(adds_up, "conservation", complaint)

    def check_nan(self, trees: list[Any], states: list[State], step: int) -> None:
        may_drop = any(each.result not in ("mean", "sum") for each in self.pipeline.reducers())
        if self.pipeline.quiet(step) or self.pipeline.in_fragments or may_drop:
            return  # a robust mean is meant to drop it, and a fragment may not be sent now
        poisoned = copy.deepcopy(trees[0])
        for leaf in select_floating(flatten(poisoned)[0]).values():
            leaf.view(-1)[-1:] = torch.nan
        note = "check_pipeline injected NaN, as an overflow would; apply nan_to_num before a factorization or int()"
        with _add_note(note):
            run = self.simulate([poisoned, *trees[1:]], states)  # check_pipeline has injected NaN
        receivers = run.trees if self.pipeline.consensus and self.axes is None else run.trees[:1]
        gives_zeros = any(stage.engine_hints.skips_with == 0 for stage in self.pipeline.keepers)
        arrived = gives_zeros or _is_finite(poisoned) or not any(map(_is_finite, receivers))
        self.require(
            arrived,
            "NaN propagation",
            "a NaN that this check injected into the input of rank 0 is missing from the result; a codec must preserve "
            "NaN through encode and decode",
        )
        is_clean = _is_finite(run.states) or not _is_finite(states)
        self.require(
            is_clean,
            "NaN propagation",
            "a NaN that this check injected into the input was stored in the state; a stage must pass NaN on to the "
            "reducer, so that the step is skipped",
        )

    def check_virtual_ranks(self, trees: list[Any], states: list[State], run: Simulation) -> None:
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "There is a performance drop")  # torch's, for some operations
                step, params = vmap(self.pipeline.update, axes=self.axes), draw_params(self.pipeline, trees)
                got: Any = step(_stack(trees), _stack(list(map(reset_owner, states))), params and _stack(params))
            expected: Any = _stack(run.trees), _stack(list(map(reset_owner, run.states)))
        except (PipelineError, RuntimeError):  # raising an error is allowed; only a wrong result fails
            return
        accessors, values, _ = optree.tree_flatten_with_accessor(expected, namespace=NAMESPACE)
        for accessor, a, b in zip(accessors, values, optree.tree_leaves(got, namespace=NAMESPACE), strict=True):
            place = ("tree", "state")[accessor[0].entry] + accessor[1:].codify("")
            fix = "if 16-bit rounding is the cause, compute in float32, and otherwise declare traceable = False"
            complaint = f"at {place}, pc.vmap differs from real ranks; {fix}"
            self.require(_is_close(a, b), "consistency with pc.vmap", complaint)

    def check_transposes(self) -> None:
        for stage in self.pipeline.reducers():
            if isinstance(stage, Reducer) and stage.is_linear:
                x, y = torch.randn(2, self.ranks, 17, generator=self.generator, dtype=torch.float64, device="cpu")
                with torch.enable_grad():
                    result, _ = vmap(stage.update, axes=self.axes)(x.requires_grad_(), stage.init(x))
                    (pulled,) = torch.autograd.grad(result, x, y)
                matches = torch.isclose((result * y).sum(), (x * pulled).sum())
                self.require(matches, "derivatives", f"{stage!r} is not linear, or its transpose= is wrong")


def draw_params(pipeline: Pipeline, trees: Sequence[Any]) -> list[Any] | None:
    """Return equal parameters for all ranks, which depend only on the paths and shapes; None if no stage takes them."""
    if not pipeline._reads_params:
        return None
    leaves, _ = flatten(trees[0], numbers=True)
    return [{path: draw_basis(path, x.shape, torch.float64).to(x) for path, x in leaves.items()}] * len(trees)


@contextmanager
def _add_note(note: str) -> Iterator[None]:
    """Add `note` to any exception, which would otherwise not say what the check has changed."""
    try:
        yield
    except Exception as error:
        vars(error).setdefault("__notes__", []).append(note)  # add_note needs Python 3.11
        raise


def _add_residuals(trees: Sequence[Any], states: Sequence[State], path: str) -> Tensor:
    """Return the leaf `path` plus its residual, with the rank as the first dim."""
    residuals = [state[ErrorFeedback.name]["residual"][path] for state in states]
    return torch.stack([flatten(tree)[0][path] + residual for tree, residual in zip(trees, residuals, strict=True)])


def _accepts_size(stage: Pipeline, size: int) -> bool:
    if isinstance(stage, Reducer) and stage.factory.check is not None:
        try:
            stage.factory.check(dict(stage.options), size)
        except Exception:  # a user-defined check may raise any exception type
            return False
    return True


def _stack(trees: Sequence[Any]) -> Any:
    """Return one tree with the rank as the first dim of its tensors."""

    def stack(*values: Any) -> Any:
        if isinstance(values[0], Tensor):
            return torch.stack(values)
        if len(set(map(repr, values))) > 1:
            raise PipelineError("cannot stack the ranks' pytrees for pc.vmap: a non-tensor value differs between ranks")
        return values[0]

    return optree.tree_map(stack, *trees, namespace=NAMESPACE)


def _is_close(a: Any, b: Any) -> bool:
    """Return whether `a` and `b` are close, with a tolerance for rounding differences that a codec amplifies."""
    if not isinstance(a, Tensor):
        return repr(a) == repr(b) or (isinstance(a, float) and math.isclose(a, b, rel_tol=0.02, abs_tol=1e-4))
    if not has_fractions(a):  # a packet of stored residuals may have other codes
        return a.dtype == torch.uint8 or torch.equal(a, b)
    a, b = a.to(wide_dtype(a.dtype)).nan_to_num(), b.to(wide_dtype(b.dtype)).nan_to_num()
    return bool((a - b).norm() <= 0.02 * a.norm() + 1e-4 * a.numel() ** 0.5)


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
