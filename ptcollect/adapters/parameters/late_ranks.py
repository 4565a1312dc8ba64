"""Lets a rank continue that has missed the result of a synchronization round which its peers have taken.

A rank that has skipped a step saves its part of a checkpoint before that round. A rank can also fail in a round after
it has sent its part. The round cannot be repeated, and it holds the late rank's steps anyway, so the late rank
continues from the model of a rank that is ahead.
"""

from __future__ import annotations

from ptcollect.adapters.model.ranks import drop_shard_dims
from ptcollect.adapters.model.replicas import BeforeWrite, write_tensors
from ptcollect.adapters.parameters.weights import WeightSync
from ptcollect.adapters.transfer import broadcast_entries
from ptcollect.engine.distributed.control import gather_counts
from ptcollect.errors import PipelineError, warn_caller
from ptcollect.foundation.leaves.dtensors import local

_ADVICE = "to resume exactly, save handle.state_dict() with gather=True, which first brings all ranks to the same step"


def restore_late_ranks(weights: WeightSync, loaded_step: int, before_write: BeforeWrite) -> int:
    """Copy weights and state from an up-to-date rank to the ranks that missed a round; return the largest step.

    All ranks must call this before the first round after loading.

    Raises:
        PipelineError: the files are more than a round apart, or the ranks have no state in common, as under gossip.
    """
    pipeline, group = weights.pipeline, drop_shard_dims(weights.run_options["group"], weights.shard)
    counts = gather_counts("the first round after loading", (loaded_step, weights.steps), group)
    loaded, steps = [each[0] for each in counts], [each[1] for each in counts]
    last = max(steps)
    if all(map(pipeline.quiet, range(min(steps), last))):
        return last
    problem = (
        f"the ranks have loaded checkpoints of the steps {sorted(set(loaded))}, with a synchronization round between "
        "those steps"
    )
    if max(loaded) - min(loaded) > pipeline.period or not all(each.consensus for each in pipeline.reducers()):
        raise PipelineError(f"{problem}; load files from the same checkpoint on all ranks, and {_ADVICE}")
    warn_caller(
        f"{problem}. The ranks with older checkpoints continue from the weights of the other ranks; {_ADVICE}",
        RuntimeWarning,
    )
    _copy_to_late_ranks(weights, steps, last, before_write)
    return last


def restore_failed_ranks(weights: WeightSync, before_write: BeforeWrite) -> int:
    """Do the same for the ranks on which a round has failed although others have completed it, without a warning.

    All ranks must call this before the first round after a failed one.
    """
    group = drop_shard_dims(weights.run_options["group"], weights.shard)
    steps = [each[0] for each in gather_counts("the first round after an error", [weights.steps], group)]
    if not all(map(weights.pipeline.quiet, range(min(steps), max(steps)))):
        # A late rank then takes the local steps that follow, which keeps the ranks' counts of calls equal.
        _copy_to_late_ranks(weights, steps, weights.steps + 1, before_write)
    return max(steps)


def _copy_to_late_ranks(weights: WeightSync, steps: list[int], next_step: int, before_write: BeforeWrite) -> None:
    """Continue at `next_step` from the model of the rank with the most `steps`, if this rank has missed a round."""
    pipeline, group = weights.pipeline, drop_shard_dims(weights.run_options["group"], weights.shard)
    last = max(steps)
    weights.apply_edits()
    params = {name: local(param).detach() for name, param in weights.select_shared().items()}
    # A residual holds this rank's own compression error.
    shared = {key: _drop_residual(weights.state[key]) for key in pipeline.by_state_key}
    first = broadcast_entries({"params": params, "state": shared}, group, root=steps.index(last))
    if not all(map(pipeline.quiet, range(weights.steps, last))):
        write_tensors(params, {name: first["params"][name].to(param) for name, param in params.items()}, before_write)
        stages = {key: weights.state[key] | entries for key, entries in first["state"].items()}
        weights.jump_to(next_step, weights.state | stages)
    weights.refresh_mirror()


def _drop_residual(entries: dict[str, object]) -> dict[str, object]:
    return {name: entry for name, entry in entries.items() if name != "residual"}
