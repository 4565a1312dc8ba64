"""Reversible changes to DDP's all-reduce: replacing it, restricting it to each node, or switching it off."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import JoinHook
from torch.nn.parallel import DistributedDataParallel

from ptcollect.adapters.join import CallbackJoinHook
from ptcollect.adapters.model.conflicts import refuse_unsent
from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.adapters.model.ranks import find_twin_groups, ranks_of
from ptcollect.adapters.nodes import join_subgroup
from ptcollect.errors import PipelineError
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals import exists
from ptcollect.foundation.torch_internals.methods import wrap_method, wrap_traced_method
from ptcollect.foundation.torch_internals.models import (
    ddp_bucketed_parameters,
    ddp_hooks,
    disconnect_ddp_reducer,
    is_replicate_ddp,
    pause_python_reducer,
    rebuild_ddp_reducer,
    wrap_replicate_forward,
)


def replace_all_reduce(ddp: DistributedDataParallel, hook: Any) -> Callable[[], None]:
    """Make `hook` the communication hook of `ddp`, and return a function that restores the all-reduce.

    Raises:
        PipelineError: `ddp` has another hook.
    """
    others = list(ddp._comm_hooks)
    try:
        ddp.register_comm_hook(None, hook)
    except RuntimeError as error:
        ddp._comm_hooks = others
        raise PipelineError(
            "attach: this DDP module has a communication hook already, and DDP accepts only one; remove your "
            'register_comm_hook call (compress("fp16") and low_rank() replace PyTorch\'s built-in hooks)'
        ) from error
    return partial(_restore_reducer, ddp, hook)


def find_redundant_ddps(layout: ModelLayout, ranks: frozenset[int]) -> list[DistributedDataParallel]:
    """Return the DDP modules that average over exactly `ranks`."""
    return [ddp for ddp in layout.ddps if ranks_of(ddp.process_group) == ranks]


def disable_all_reduces(
    layout: ModelLayout, ranks: frozenset[int], sent: Leaves, undo: ExitStack, before_join_ends: Callable[[], None]
) -> None:
    """Switch off the DDP modules that `find_redundant_ddps` returns, or raise unless their parameters are `sent`.

    Their forward passes run as under ``no_sync()``. A no-op communication hook would not do: DDP would still broadcast
    buffers and reduce its map of used parameters.
    """
    for ddp in find_redundant_ddps(layout, ranks):
        refuse_unsent("DDP", ddp_bucketed_parameters(ddp), sent, ddp.named_parameters())
        undo.callback(_restore_reducer, ddp)
        disconnect_ddp_reducer(ddp)  # a PipelineStage prepares the reducer itself, whatever the flags say
        _disabled[ddp] = _Pause()
        undo.callback(_disabled.pop, ddp)
        ddp.require_forward_param_sync = False
        undo.callback(pause_python_reducer(ddp))
        if is_replicate_ddp(ddp):
            undo.push(wrap_replicate_forward(ddp, _call_without_flags))
        else:
            _pause_in_forward(ddp, undo)
        if hasattr(ddp, "finalize_backward"):  # it raises if nothing was reduced
            undo.callback(wrap_method(ddp, "finalize_backward", lambda _: None))
        undo.callback(wrap_method(ddp, "join_hook", partial(_make_join_hook, ddp, before_join_ends)))


def confine_all_reduces(layout: ModelLayout, ranks: frozenset[int], sent: Leaves, undo: ExitStack) -> None:
    """Make the DDP modules that span the whole world average only within each node.

    `ranks` has one rank of each node; a pipeline synchronizes `sent` between them. All ranks must call this.
    """
    for ddp in layout.ddps:
        is_wider = 1 < len(ranks) < len(ranks_of(ddp.process_group)) == dist.get_world_size()
        if is_wider and ddp not in _disabled and not ddp_hooks(ddp) and (groups := find_twin_groups(ranks)):
            refuse_unsent("DDP", ddp_bucketed_parameters(ddp), sent, ddp.named_parameters())
            undo.callback(_restore_reducer, ddp)
            undo.callback(setattr, ddp, "process_group", ddp.process_group)
            ddp.process_group = join_subgroup([list(node) for node in zip(*groups, strict=True)])
            rebuild_ddp_reducer(ddp)


def count_twins(layout: ModelLayout, ranks: frozenset[int]) -> int:
    """Return how many ranks DDP keeps identical to one member of `ranks`, such as the ranks of its node.

    This is the size of the largest DDP group that shares exactly one rank with `ranks`, or 1 if there is none.
    """
    across = [members for ddp in layout.ddps if len((members := ranks_of(ddp.process_group)) & ranks) == 1]
    return max(map(len, across), default=1)


def _restore_reducer(ddp: DistributedDataParallel, without: Any = None) -> None:
    if exists(ddp.process_group):
        rebuild_ddp_reducer(ddp, without)


@dataclass
class _Pause:
    flags: dict[str, bool] = field(default_factory=dict)
    """The user's values during a forward pass."""
    in_join: bool = False


_FLAGS = ("require_backward_grad_sync", "static_graph")
_disabled: WeakKeyDictionary[torch.nn.Module, _Pause] = WeakKeyDictionary()


def _pause_in_forward(ddp: DistributedDataParallel, undo: ExitStack) -> None:
    """Clear DDP's flags during a forward pass. torch.compile rejects a module whose ``forward`` is wrapped."""
    # A subclass may read the flags itself, and so does Lightning, whose training step runs within that pass.
    undo.callback(ddp.register_forward_pre_hook(_clear_flags).remove)
    undo.callback(ddp.register_forward_hook(_restore_flags, always_call=True).remove)
    # The hooks miss ``ddp.forward(x)``, which reads the flags in these two methods.
    undo.callback(wrap_traced_method(ddp, "_pre_forward", _call_without_flags))
    undo.callback(wrap_traced_method(ddp, "_post_forward", _end_forward))


@eager
def _clear_flags(ddp: Any, *_: object) -> None:
    if ddp in _disabled:  # a copy has these hooks too
        _disabled[ddp].flags = {name: getattr(ddp, name) for name in _FLAGS}
        vars(ddp).update(dict.fromkeys(_FLAGS, False))


@eager
def _restore_flags(ddp: Any, inputs: object, output: object) -> None:
    if ddp in _disabled:
        vars(ddp).update(_disabled[ddp].flags)


@eager
def _call_without_flags(method: Any, /, *args: Any, **kwargs: Any) -> Any:
    ddp = method.__self__
    flags = {name: getattr(ddp, name) for name in _FLAGS}
    vars(ddp).update(dict.fromkeys(_FLAGS, False))
    try:
        return method(*args, **kwargs)
    finally:
        vars(ddp).update(flags)


@eager
def _end_forward(post_forward: Any, /, *args: Any, **kwargs: Any) -> Any:
    output = _call_without_flags(post_forward, *args, **kwargs)
    if _disabled[post_forward.__self__].in_join:
        _refuse_uneven_inputs(post_forward.__self__, has_joined=False)
    return output


def _make_join_hook(
    ddp: DistributedDataParallel, before_end: Callable[[], None], make_hook: Callable[..., JoinHook], **options: Any
) -> JoinHook:
    """Return DDP's hook for ``join()``, extended so that uneven inputs raise on all ranks instead of deadlocking."""
    hook, pause = make_hook(**options), _disabled[ddp]
    pause.in_join = True

    def shadow_step() -> None:
        hook.main_hook()
        _refuse_uneven_inputs(ddp, has_joined=True)

    def end_join(is_last_joiner: bool) -> None:
        pause.in_join = False
        before_end()  # DDP is about to broadcast one rank's model
        hook.post_hook(is_last_joiner)

    return CallbackJoinHook(shadow_step, end_join)


def _refuse_uneven_inputs(ddp: Any, *, has_joined: bool) -> None:
    joined = torch.tensor([float(has_joined)], device=ddp.device)
    dist.all_reduce(joined, group=ddp.process_group)
    if count := int(joined):
        _disabled[ddp].in_join = False
        raise PipelineError(
            f"ddp.join(): {count} of the ranks ran out of inputs, and DDP cannot shadow their collectives because "
            "attach has disabled its all-reduce; pad or drop the last batches, so that all ranks take the same number "
            "of steps. With a gradient pipeline, Join([handle]) works"
        )
