"""What the engine and the adapters ask about a whole pipeline. No stage overrides an answer."""

from __future__ import annotations

from functools import cached_property
from typing import Any, Generic, TypeVar

from ptcollect.foundation.axis_names import collect_dims
from ptcollect.stages.stage import Stage

P = TypeVar("P")

EMPTY_CALLS = 5
"""The number of direct calls without any tensor until a warning."""


class Traits(Generic[P]):
    """The answers for one pipeline of the type `P`. Most are read at every step, so each is computed once."""

    def __init__(self, pipeline: Any) -> None:
        self._pipeline = pipeline
        self.empty_calls_left = EMPTY_CALLS
        """0 once a direct call has had a tensor."""
        self.derivative_kind: Any = None
        """How the results of a call get their derivative, once one has needed that; see `attach_derivative`."""
        self.linear_forms: dict[tuple[bool, bool], Any] = {}
        """The results of `linearize`, by its options."""
        self.direct_calls = 0
        self.has_capture = False
        """Whether custom code reads a tensor with a derivative beside its arguments; see `start_watch`."""
        self.canonical_text = ""
        """The result of `canonical_once`, once it has been asked for."""
        self.describe_state: Any = None
        """A cached `_describe_initial_state`. The user's code may hold tensors, so such a pipeline has its own."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Start anew in a copy of a custom pipeline, whose pickle thus names no internal class."""
        return getattr, (self._pipeline, "_traits")

    # Its stages.

    @cached_property
    def halves(self) -> tuple[P, ...]:
        """The reducers that are `reduce_scatter` or `gather_shards`."""
        return tuple(each for each in self._pipeline.reducers() if each.is_half)

    @cached_property
    def senders(self) -> tuple[Stage, ...]:
        """The stages that communicate along the mesh dim that their `axis` attribute selects.

        This excludes ``shard()`` without an axis, which uses the mesh dim of its inner reducer.
        """
        stages = self._pipeline.all_stages()
        return tuple(stage for stage in stages if stage.sends and not stage.engine_hints.finds_nodes)

    @cached_property
    def has_partition(self) -> bool:
        """Whether a stage selects leaves by their paths."""
        return any(each.routes_by_path for each in self._pipeline.walk())

    @cached_property
    def unchecked_partitions(self) -> list[P]:
        """The nested `partition` stages that have not yet been checked for patterns that match no leaf.

        `check_rules` clears this list once it has seen a complete tree.
        """
        return [each for each in self._pipeline.walk() if each.routes_by_path]

    @cached_property
    def early_parts(self) -> tuple[Any, ...]:
        """The parts that run bucket by bucket during backward: those up to the first reducer."""
        steps = self._pipeline.sequence()
        first_sender = next((i for i, step in enumerate(steps) if step.communicates), len(steps))
        return tuple(part for step in steps[: first_sender + 1] for part in step.walk())

    @cached_property
    def starts_early(self) -> bool:
        """Whether all stages let a call start before backward has ended."""
        return all(stage.engine_hints.starts_early for stage in self._pipeline.sequence())

    @cached_property
    def mesh_dims(self) -> frozenset[str | None]:
        """The mesh dims that stages name."""
        return collect_dims(stage.engine_hints.mesh_dim for stage in self._pipeline.all_stages()) - {None}

    @cached_property
    def sent_dims(self) -> frozenset[str | None]:
        """The mesh dims of the `senders`, with None for those that name none."""
        return collect_dims(stage.axis for stage in self.senders)

    @cached_property
    def joint_axes(self) -> tuple[tuple[str, ...], ...]:
        """The tuples of dims along which stages send, in the order of the stages."""
        axes = [getattr(stage, "axis", None) for stage in self.senders]  # a custom class need not have one
        return tuple(dict.fromkeys(axis for axis in axes if isinstance(axis, tuple)))

    @cached_property
    def names_axis(self) -> bool:
        """Whether a stage or a collective names a mesh dim."""
        return bool(self.mesh_dims) or any(getattr(stage, "axis", None) for stage in self.senders)

    @cached_property
    def has_ragged_rows(self) -> bool:
        """Whether the consistency check must ignore the first dim of each leaf."""
        return any(stage._has_ragged_rows for stage in self.senders)

    @cached_property
    def has_stage_for_weights(self) -> bool:
        """Whether any stage gossips or works on parameters; see `runs_on_weights`."""
        return any(stage.works_on == "parameters" or stage.gossips for stage in self._pipeline.all_stages())

    # Its custom code.

    @cached_property
    def has_custom_code(self) -> bool:
        """Whether the pipeline has a custom stage or codec, so that its calls run the checks in `stages/custom/`."""
        # Custom code may hide NaN, unless it says otherwise.
        return any(stage.may_hide_nonfinite for stage in self._pipeline.all_stages())

    @cached_property
    def differentiates_parameters(self) -> bool:
        """Whether the result for a bare parameter has a derivative by default."""
        return any(stage._differentiates_parameters for stage in self._pipeline.all_stages())

    @cached_property
    def calls_user_code(self) -> bool:
        """Whether a call runs a function of the user's, which may read tensors beside its arguments."""
        return self.has_custom_code or any(stage._has_schedule for stage in self._pipeline.all_stages())

    @cached_property
    def has_custom_class(self) -> bool:
        """Whether a stage's class is the user's. Its result is checked even if it declares that it hides no NaN."""
        return not all(stage.is_builtin for stage in self._pipeline.all_stages())

    @cached_property
    def may_store_nan(self) -> bool:
        """Whether a stage could store NaN in its state even though the reduced result is finite."""
        pipeline = self._pipeline
        keeps_state = (pipeline.wrapper or pipeline) in pipeline.keepers[:1]
        is_exposed = keeps_state and self.has_custom_code and not pipeline.restores_nan
        is_child_exposed = any(child._traits.may_store_nan for child in pipeline.children())
        return not pipeline.prefetches and (is_exposed or is_child_exposed)

    @cached_property
    def needs_marks(self) -> bool:
        """Whether NaN must be flagged to other ranks separately, because the payload may not preserve it.

        This is False for a pipeline that communicates in the background, because the background run does its own check.
        """
        stages = [each.wrapper or each for each in self._pipeline.walk() if not each.restores_nan]
        return any(stage.may_hide_nonfinite for stage in stages) and not self._pipeline.prefetches

    # Its buckets.

    @cached_property
    def takes_large_buckets(self) -> bool:
        """Whether every stage that sees the buckets declares that large ones suit it."""
        for stage in self._pipeline.all_stages():
            may_join_leaves = stage.runs_user_code and not stage.leafwise
            sees_buckets = stage.sends or stage.loses or may_join_leaves
            if sees_buckets and not stage.engine_hints.takes_large_buckets:
                return False
        return True

    @cached_property
    def allows_padding(self) -> bool:
        """Whether no reducer's result can depend on the padding of a bucket."""
        return all(getattr(reducer, "_takes_padding", True) for reducer in self._pipeline.reducers())

    # The order of its requests.

    @cached_property
    def may_be_asymmetric(self) -> bool:
        """Whether the ranks may make different numbers of requests in a reducer; in built-in ones they never do."""
        return any(reducer.runs_user_code and not reducer._is_symmetric() for reducer in self._pipeline.reducers())

    @cached_property
    def same_peers(self) -> bool | str:
        """`Stage.same_peers` for all `early_parts`."""
        declared = {(part.wrapper or part).same_peers for part in self.early_parts}
        has_several_reducers = any(sum(step.communicates for step in part.sequence()) > 1 for part in self.early_parts)
        if False in declared or has_several_reducers:
            return False
        return "on_one_node" if "on_one_node" in declared else True

    @cached_property
    def has_symmetric_requests(self) -> bool:
        """Whether all ranks of a dim are known to make the same sequence of requests, as an order by `Level` needs."""
        stage, children = self._pipeline.wrapper or self._pipeline, self._pipeline.children()
        return stage._is_symmetric(*children) and all(child._traits.has_symmetric_requests for child in children)
