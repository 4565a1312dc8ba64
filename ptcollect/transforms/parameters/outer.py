"""Outer optimizers for DiLoCo, which update the global parameters from the averaged pseudo-gradient.

Any pair of functions in the manner of torchopt will do: ``init(params) -> state`` and
``update(gradients, state, params) -> (updates, state)``, pure, where updates are added to the parameters.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.by_leaf import _by_leaf, _convert_to_dicts, _restore_structure, _select_leaf_states
from ptcollect.foundation.state.fit import fill_missing_entries
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.value import Value, below_one, positive
from ptcollect.kernels.outer_step import can_run_outer_steps, run_outer_step, try_outer_step
from ptcollect.transforms.parameters.pooled import make_zeros


def sgd(lr: float = 1.0, *, momentum: float = 0.0) -> Sgd:
    r"""SGD as an outer optimizer; with ``lr=1.0`` and no momentum, it averages the parameters over the ranks.

    .. math:: m \leftarrow \mu m + \Delta, \quad \theta \leftarrow \theta - \eta m

    Args:
        lr: the outer learning rate, a dimensionless factor.
        momentum: the momentum factor, in [0, 1); NoLoCo uses 0.5.

    Returns:
        An outer optimizer for ``diloco(every, outer=...)``.

    Raises:
        ValueError: an argument is out of range.

    >>> import ptcollect as pc
    >>> pc.diloco(8, outer=pc.sgd(1.0))
    diloco(8, outer=sgd())
    """
    return Sgd(positive("sgd(lr)", lr), below_one("sgd(momentum=...)", momentum))


def nesterov(lr: float = 0.7, *, momentum: float = 0.9) -> Nesterov:
    r"""SGD with Nesterov momentum as an outer optimizer; the default of DiLoCo.

    .. math:: m \leftarrow \mu m + \Delta, \quad \theta \leftarrow \theta - \eta (\Delta + \mu m)

    Args:
        lr: the outer learning rate.
        momentum: the momentum factor, in [0, 1).

    Returns:
        An outer optimizer for ``diloco(every, outer=...)``.

    Raises:
        ValueError: an argument is out of range.

    Source: Douillard et al. 2023, DiLoCo: distributed low-communication training of language models, section 2.

    >>> import torch, ptcollect as pc
    >>> sync, params = pc.chain(pc.diloco(1), pc.ring_reduce()), torch.zeros(1)
    >>> state = sync.init(params)
    >>> # both moved by -1: a pseudo-gradient of 1
    >>> run = pc.simulate(sync, [params - 1.0] * 2, [state] * 2)
    >>> run.trees[0]
    tensor([-1.3300])
    """
    return Nesterov(positive("nesterov(lr)", lr), below_one("nesterov(momentum=...)", momentum))


@dataclass(frozen=True, repr=False)
class Sgd(Value):
    """The outer optimizer that `sgd` returns."""

    name = "sgd"

    lr: float = 1.0
    momentum: float = 0.0

    def init(self, params: Leaves) -> State:
        """Return the initial state: zero momentum buffers, or an empty dict without momentum."""
        return {"momentum": {path: make_zeros(leaf) for path, leaf in params.items()}} if self.momentum else {}

    def update(self, gradients: Leaves, state: State, params: Leaves) -> tuple[Leaves, State]:
        """Return the updates to add to the parameters, and the new momentum state."""
        if not self.momentum:
            return {path: -self.lr * gradient for path, gradient in gradients.items()}, state
        momentum = {path: state["momentum"][path] * self.momentum + gradient for path, gradient in gradients.items()}
        updates = {path: -self.lr * self.step(gradients[path], m) for path, m in momentum.items()}
        return updates, {"momentum": momentum}

    def step(self, gradient: Tensor, momentum: Tensor) -> Tensor:
        """Return the update direction, before scaling by the learning rate."""
        return momentum


@dataclass(frozen=True, repr=False)
class Nesterov(Sgd):
    """The outer optimizer that `nesterov` returns."""

    name = "nesterov"

    lr: float = 0.7
    momentum: float = 0.9

    def step(self, gradient: Tensor, momentum: Tensor) -> Tensor:
        return gradient + self.momentum * momentum


DEFAULT = Nesterov()
"""The default outer optimizer, as in the DiLoCo paper."""


def check_outer(outer: Any) -> None:
    """Check that `outer` is an optimizer with callable ``init`` and ``update``, or a pair of such functions.

    Raises:
        PipelineError: `outer` is neither; the message gives valid examples.
    """
    if not all(callable(function) for function in _get_init_and_update(outer)):
        raise PipelineError(
            f"outer: expected an optimizer with init(params) and update(gradients, state, params), such as "
            f"nesterov(lr=0.7, momentum=0.9) or torchopt.sgd(lr=0.7), got {outer!r}"
        )


def begin_outer(outer: Any, params: Leaves) -> State:
    """Return the initial state of `outer` as plain dicts with an entry per leaf, since a step may omit some leaves."""
    return _by_leaf(_convert_to_dicts(_get_init_and_update(outer)[0](dict(params))), params)


def step_outer(
    outer: Any, gradients: Leaves, state: State, params: Leaves, donated: Collection[str]
) -> tuple[Leaves, State, Leaves]:
    """Take one step of the outer optimizer, and return ``(updated parameters, new state, copies)``.

    Only parameters with gradients are returned, and entries are removed from `gradients` as they are used. For the
    paths in `donated`, a fused kernel may overwrite the gradient with a copy of the updated parameter; ``copies`` holds
    these tensors. No other tensor is modified.
    """
    if not gradients:
        return {}, state, {}
    if type(outer) in (Sgd, Nesterov):  # another optimizer may couple leaves, as global clipping does
        return _step_leafwise(outer, gradients, state, params, donated)
    init, update = _get_init_and_update(outer)
    params = {path: params[path] for path in gradients}
    gradients = {path: gradients.pop(path).clone() for path in params}  # a custom optimizer may modify them
    options = {"inplace": False} if "inplace" in inspect.signature(update).parameters else {}
    initial_state = init(dict(params))
    old_state = _restore_structure(
        _select_leaf_states(state, _convert_to_dicts(initial_state), list(params)), initial_state
    )
    updates, new_state = update(gradients, old_state, params=dict(params), **options)
    stepped = {path: leaf + updates[path].to(leaf.dtype) for path, leaf in params.items()}
    return stepped, fill_missing_entries(state, _by_leaf(_convert_to_dicts(new_state), params)), {}


def _step_leafwise(
    outer: Sgd, gradients: Leaves, state: State, params: Leaves, donated: Collection[str]
) -> tuple[Leaves, State, Leaves]:
    """Step one leaf at a time, so that temporaries have the size of a leaf and not of the model."""
    stepped, after, copies = {}, {key: dict(entries) for key, entries in state.items()}, {}
    kernel = (
        run_outer_step
        if _fit_kernel(gradients, params, state["momentum"] if outer.momentum else None)
        else try_outer_step
    )
    step = functools.partial(kernel, lr=outer.lr, decay=outer.momentum, nesterov=isinstance(outer, Nesterov))
    for path in list(gradients):
        momentum = state["momentum"][path] if outer.momentum else None
        if fused := step(gradients[path], params[path], momentum, donated=path in donated):
            (stepped[path], momentum), copy = fused, gradients.pop(path)
            if path in donated:
                copies[path] = copy
        else:
            updates, changed = outer.update({path: gradients.pop(path)}, state, params)
            stepped[path] = params[path] + updates[path].to(params[path].dtype)
            momentum = changed["momentum"][path] if outer.momentum else None
        if outer.momentum:
            after["momentum"][path] = momentum
    return stepped, after, copies


def _fit_kernel(gradients: Leaves, params: Leaves, momenta: Leaves | None) -> bool:
    """Return whether the kernel takes all leaves. For a small leaf, a check of its own costs more than the step."""
    given_momenta = [momenta[path] for path in gradients] if momenta else []
    return can_run_outer_steps(list(gradients.values()), [params[path] for path in gradients], given_momenta)


def _get_init_and_update(outer: Any) -> tuple[Callable[..., Any], Callable[..., Any]]:
    if isinstance(outer, tuple) and len(outer) == 2 and not hasattr(outer, "update"):
        return outer
    return getattr(outer, "init", None), getattr(outer, "update", None)  # type: ignore[return-value]
