"""The straight-through derivative of error feedback, which treats codecs as the identity.

Without loss, error feedback is linear in its tree and its state. So its derivative does not depend on values, and
comes from a dry run of that linear map, in which nothing is sent.
"""

from __future__ import annotations

from typing import TypeAlias, cast

from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.dtypes import select_floating, wide_dtype
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.stages.comm.context import Context
from ptcollect.stages.transform import Wrapped
from ptcollect.transforms.error_feedback import ErrorFeedback

Step: TypeAlias = "tuple[Leaves, StageStates]"


async def attach_feedback_derivative(pipeline: Wrapped, inputs: Step, values: Step, context: Context) -> Step:
    """Attach straight-through derivatives to `values`, the detached results of error feedback on `inputs`."""
    (tree, (own, *inner_states)), (results, (own_after, *inner_after)) = inputs, values
    feedback, dry = cast("ErrorFeedback", pipeline.transform), context.replace(is_dry=True, nonfinite=None)
    leaves = {path: leaf.to(wide_dtype(leaf.dtype)) for path, leaf in select_floating(tree).items()}
    if "estimate" in own:  # around gossip
        sent = {path: leaf - own["estimate"][path] for path, leaf in leaves.items()}
        mixed, _ = await dry.apply(pipeline.inner, sent, tuple(inner_states))
        pulls = {path: own["pull"][path] + mixed[path] - sent[path] for path in leaves}
        outputs = {path: leaves[path] + pulls[path] for path in leaves}
        entries = {"estimate": leaves, "pull": pulls}
    else:
        residuals = select_floating({path: own["residual"][path] for path in leaves})  # int8 packets are constants
        if feedback.keep and len(residuals) < len(leaves):
            raise PipelineError(f'{feedback!r} has no derivative: its momentum is stored as int8; use store="bf16"')
        sent = leaves | {path: leaves[path] + feedback.decay * e for path, e in residuals.items()}
        outputs, _ = await dry.apply(pipeline.inner, sent, tuple(inner_states))
        retained_residuals = residuals if feedback.keep or feedback.mix != 1 else {}
        entries = {
            "residual": {p: (1 - feedback.mix) * e + feedback.keep * sent[p] for p, e in retained_residuals.items()}
        }
    for name, surrogates in entries.items():
        absent = {path: entry for path, entry in own[name].items() if path not in tree}
        own_after = own_after | {name: _attach(own_after[name], surrogates) | absent}
    return _attach(results, outputs), (own_after, *inner_after)


def _attach(values: Leaves, surrogates: Leaves) -> Leaves:
    """Return `values` with the derivatives of `surrogates`."""
    attached = dict(values)
    for path, surrogate in surrogates.items():
        value = values[path]
        attached[path] = (value.to(wide_dtype(value.dtype)) - (surrogate.detach() - surrogate)).to(value.dtype)
    return attached
