"""Saving and restoring each rank's replica between rounds: its weights and its optimizers."""

from __future__ import annotations

import gc
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple, cast

import optree
import torch
from torch import Tensor
from torch.optim import Optimizer

from ptcollect.adapters.optimizer_steps import list_parameters
from ptcollect.adapters.parameters.optimizer_state import iterate_state
from ptcollect.adapters.transfer import broadcast_entries
from ptcollect.engine.distributed.control import find_flags
from ptcollect.engine.distributed.process_groups import axes_of
from ptcollect.errors import PipelineError, warn_caller
from ptcollect.foundation.heap import find_instances
from ptcollect.foundation.leaves.dtensors import is_dtensor, local, wrap_like_dtensor
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.options import Group
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.replicas import Replicas, is_dtensor_mark, mark_dtensor
from ptcollect.foundation.torch_internals.optimizers import get_local_optimizer, load_local_state
from ptcollect.reducers.average import average
from ptcollect.stages.chain import chain


def save_optimizer(optimizer: Any, params: Leaves) -> State:
    """Return a checkpoint entry with the state dict of `optimizer`, and metadata to recognize it on loading.

    The state dict may have any layout.
    """
    local_optimizer = get_local_optimizer(optimizer)
    local_params = list_parameters(local_optimizer)
    state_dict = optree.tree_map(lambda x: _mark(x, local_params) if is_dtensor(x) else x, local_optimizer.state_dict())
    return {"state_dict": state_dict, **_identify(optimizer, params)}


def load_optimizer(optimizer: Any, saved: State) -> None:
    """Undo `save_optimizer`; the optimizer shares no storage with `saved`."""
    local_params = list_parameters(get_local_optimizer(optimizer))

    def restore(value: Any) -> Any:
        if is_dtensor_mark(value):
            return _rebuild(value, local_params[value["like"]])
        return _copy_tensor(value) if isinstance(value, Tensor) else value

    load_local_state(optimizer, optree.tree_map(restore, saved["state_dict"], is_leaf=is_dtensor_mark))


def match_optimizers(saved: Sequence[State], optimizers: Sequence[Any], params: Leaves) -> list[tuple[Any, State]]:
    """Pair the saved optimizer states with the current optimizers, matching the newest of each kind first.

    Raises:
        PipelineError: a saved optimizer that was given to `attach` has no counterpart, and the other optimizers do not
            hold all its parameters.
    """
    unmatched = {optimizer: _identify(optimizer, params) for optimizer in optimizers}
    pairs, covered = [], set[str]()
    for entry in reversed(saved):
        names = {name for group in entry.get("parameters", ()) for name in group}
        fitting = [each for each, identity in unmatched.items() if _has_same_parameters(entry, identity)]
        same_kind = [
            each for each in fitting if entry.get("class", unmatched[each]["class"]) == unmatched[each]["class"]
        ]
        if chosen := same_kind or [each for each in fitting if entry["options"] == unmatched[each]["options"]]:
            pairs.append((chosen[-1], entry))
            del unmatched[chosen[-1]]
            covered |= names
        elif entry.get("is_given", entry["in_use"]) and not (names and names <= covered):
            given = ", ".join(f"{each['class']} {each['sizes']}" for each in unmatched.values()) or "no other optimizer"
            problem = (
                f"the checkpoint has the state of {entry.get('class', 'an optimizer')} with parameter groups of sizes "
                f"{entry['sizes']}, but attach was given {given}"
            )
            advice = "build the optimizers that were in use and pass them to attach before loading"
            held = {name for each in unmatched.values() for group in each["parameters"] for name in group}
            if not (names and names <= held | covered):
                raise PipelineError(f'{problem}; {advice}, or load only state["pipeline"]')
            # It may have been saved just after its successor was built.
            advice += ". This is harmless if a new optimizer has replaced that one"
            warn_caller(f"{problem}, so that state is not loaded. To load it, {advice}", RuntimeWarning)
    return pairs[::-1]


def load_late(optimizer: Any, saved: State) -> None:
    """Load the `saved` state into `optimizer`, but keep its current hyperparameters.

    This runs just before a step, when the training loop may already have set a new learning rate, for example.
    """
    groups = [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups]
    load_optimizer(optimizer, saved)
    for group, options in zip(optimizer.param_groups, groups, strict=True):
        group.update(options)


def is_state_of(saved: State, optimizer: Any, params: Leaves) -> bool:
    """Return whether `saved` comes from an optimizer with the same class and parameters as `optimizer`."""
    identity = _identify(optimizer, params)
    return saved["class"] == identity["class"] and _has_same_parameters(saved, identity)


def can_take_state(optimizer: Any, saved: State, params: Leaves) -> bool:
    """Return whether `match_optimizers` may pair `optimizer` with `saved`."""
    identity = _identify(optimizer, params)
    return _has_same_parameters(saved, identity) and any(
        saved.get(key) == identity[key] for key in ("class", "options")
    )


def check_weights(weights: Leaves, tensors: Leaves) -> None:
    """Raise a PipelineError unless each of the saved `weights` matches one of `tensors` in name and local shape."""
    for name, weight in weights.items():
        shape = tuple(local(tensors[name]).shape) if name in tensors else None
        if shape != weight.shape:
            raise PipelineError(
                f"the checkpoint has {name!r} with shape {tuple(weight.shape)}, but the model has {shape}; load it "
                "into the model that it was saved from"
            )


def choose_replica(replicas: Replicas, ranks: int, group: Group | None, describe_own: Callable[[], State]) -> State:
    """Return the saved replica that this rank resumes from. If the world size has grown, all ranks must call this."""
    replica = replicas.entries[0] if replicas.entries else replicas.stand_in
    if ranks > replicas.ranks and find_flags("handle.load_state_dict()", {"lacks": not replica}, group):
        first = broadcast_entries(replica or describe_own(), group)  # from a folder, a new rank has read nothing
        return replica or first
    return replica


def fold_weights(replicas: Sequence[State], name: str) -> Tensor:
    """Return the mean of a tensor over the saved `replicas`; exactly their value if they agree."""
    values = torch.stack([each["weights"][name] for each in replicas])
    return values.sum(0, dtype=torch.promote_types(values.dtype, torch.float64)).div_(len(values)).to(values.dtype)


def compute_share(replicas: Replicas, group: Group | None) -> float:
    """Return this rank's weight in the average of a checkpoint's model replicas. All ranks must call this.

    The weight is the number of replicas that this rank has loaded, divided by the mean of that number over `group`.
    """
    count = torch.tensor(len(replicas.entries), dtype=torch.float64, device="cpu")
    mean = chain(*(average(axis=axis) for axis in axes_of(group)))
    return float(count / mean(count, group=group))


def _identify(optimizer: Any, params: Leaves) -> State:
    names = {id(param): name for name, param in params.items()}
    groups = [[names.get(id(param), "") for param in group["params"]] for group in optimizer.param_groups]
    options = sorted(map(str, getattr(optimizer, "defaults", ())))
    return {
        "class": type(optimizer).__name__,
        "options": options,
        "parameters": groups,
        "sizes": list(map(len, groups)),
    }


def _has_same_parameters(saved: State, identity: State) -> bool:
    key = "parameters" if "parameters" in saved else "sizes"  # format 2 has no names
    return bool(saved[key] == identity[key])


def _mark(value: Any, params: list[Any]) -> State:
    on_mesh = [index for index, p in enumerate(params) if is_dtensor(p) and p.device_mesh == value.device_mesh]
    layout = value.placements, tuple(value.shape), value.stride()
    for index in on_mesh:
        if (params[index].placements, tuple(params[index].shape), params[index].stride()) == layout:
            return mark_dtensor(local(value), index)
    if not on_mesh:
        raise PipelineError(
            f"the optimizer's state holds a DTensor on {value.device_mesh}, but none of its parameters is on that "
            "mesh; save each rank's model and optimizer yourself, together with "
            "consolidate(handle.pipeline, handle.state)"
        )
    return mark_dtensor(local(value), on_mesh[0], layout)


def _copy_tensor(x: Any) -> Any:
    """Clone `x`. A subclass that wraps tensors, such as quantized optimizer state, may not implement ``clone``."""
    if not hasattr(x, "__tensor_flatten__"):
        return x.clone() if isinstance(x, Tensor) else x
    names, context = x.__tensor_flatten__()
    inner = {name: _copy_tensor(getattr(x, name)) for name in names}
    return type(x).__tensor_unflatten__(inner, context, x.shape, x.stride())


def _rebuild(mark: State, like: Any) -> Tensor:
    shard = _copy_tensor(mark["dtensor"]).to(like.device)
    if not mark["layout"]:
        return wrap_like_dtensor(shard, like)
    placements, shape, stride = mark["layout"]
    rebuilt: Tensor = like.from_local(shard, like.device_mesh, placements, shape=torch.Size(shape), stride=stride)
    return rebuilt


# Checkpoint support for optimizers that exist but have not stepped yet, such as one for a later training phase.
#
# Such a *successor* may replace the current optimizer at the next step, or much later, so a checkpoint holds the states
# of both. On resuming, the right one is identified by the state dict that the training loop has loaded into its
# optimizer.


class _Summary(NamedTuple):
    """The properties by which saved optimizers of the same parameters are told apart."""

    kind: str
    has_moments: bool
    hyperparameters: list[Any]


def save_successors(saved: Sequence[State], is_known: Callable[[Any], bool], params: Leaves) -> list[State]:
    """Return checkpoint entries for the optimizers that exist but have not stepped yet.

    Only optimizers that could be confused on loading with one of the `saved` optimizers are included.
    """

    def search() -> list[State]:
        unused = [each for each in find_instances(Optimizer) if "state" in vars(each) and not is_known(each)]
        alike = [each for each in unused if any(can_take_state(each, entry, params) for entry in saved)]
        entries = [save_optimizer(each, params) | {"in_use": False} for each in alike]
        return [entry for entry in entries if not _has_history(entry) or _inherits_state(entry, saved)]

    if not search():
        return []
    gc.collect()  # a discarded optimizer may still be in a reference cycle
    return search()


def select_entries(
    saved: Sequence[State], optimizers: Sequence[Any], loaded: Collection[Any], params: Leaves
) -> list[State]:
    """Return the saved optimizer states that `optimizers` may resume from.

    The state of an optimizer that had not stepped is kept only if it matches one of `loaded`, the optimizers into
    which the training loop has loaded a state dict itself.
    """
    dropped = set[int]()
    for optimizer in optimizers:
        fitting = [entry for entry in saved if can_take_state(optimizer, entry, params)]
        used, successors = [x for x in fitting if x["in_use"]], [x for x in fitting if not x["in_use"]]
        if not (used and successors):
            continue
        own, previous = _summarize(save_optimizer(optimizer, params)), _summarize(used[-1])
        different = [entry for entry in successors if _summarize(entry) != previous]
        chosen = next((entry for entry in different if optimizer in loaded and _summarize(entry) == own), None)
        dropped.update(id(entry) for entry in successors if entry is not chosen)
        # The learning rates are not compared, because they may be another rank's.
        is_previous = optimizer in loaded and (own.kind, own.has_moments) == (previous.kind, previous.has_moments)
        if chosen and not own.has_moments and own.kind == previous.kind:
            warn_caller(
                f"this {own.kind} was loaded without moments, so it is matched to the saved optimizer that had not "
                "stepped yet. To resume the optimizer that was in use instead, load its saved state dict before the "
                "handle's (with torch.distributed.checkpoint, use get_optimizer_state_dict), or load only the handle. "
                "This is harmless if the run continues with the new optimizer",
                RuntimeWarning,
            )
        if different and not (chosen or is_previous):
            warn_caller(
                f"the checkpoint was saved before the first step of a new optimizer, and this {own.kind} gets the "
                "state of the previous one. To resume either optimizer without this warning, load the optimizer's own "
                "state dict after attach and before the handle's. This is harmless if the previous one is meant",
                RuntimeWarning,
            )
    return [entry for entry in saved if id(entry) not in dropped]


def has_moments(optimizer: Any) -> bool:
    """Return whether `optimizer` holds more than the zeros that torch's ``get_state_dict`` gives a new one."""
    return any(_may_be_nonzero(local(value)) for _, _, value in iterate_state(optimizer) if value.dim())


def _summarize(entry: State) -> _Summary:
    groups = [{**group, "params": None} for group in entry["state_dict"].get("param_groups", ())]
    values: list[Any] = optree.tree_leaves(cast("Any", groups))
    numbers = [x for x in values if isinstance(x, (int, float)) or (isinstance(x, Tensor) and x.numel() == 1)]
    return _Summary(entry["class"], _has_history(entry), numbers)


def _has_history(entry: State) -> bool:
    return any(map(_may_be_nonzero, _list_moments(entry)))


def _may_be_nonzero(moment: Tensor) -> bool:
    return type(moment) is not Tensor or moment.is_meta or bool(moment.any())


def _inherits_state(entry: State, saved: Sequence[State]) -> bool:
    """Return whether `entry` has copied its moments from one of the optimizer states in `saved`."""
    pairs = [pair for other in saved for pair in zip(_list_moments(entry), _list_moments(other), strict=False)]
    return any(type(a) is type(b) is Tensor and a.any() and torch.equal(a, b.to(a)) for a, b in pairs)


def _list_moments(entry: State) -> list[Tensor]:
    leaves: list[Any] = optree.tree_leaves(entry["state_dict"].get("state"))
    return [leaf for leaf in leaves if isinstance(leaf, Tensor) and leaf.dim()]
