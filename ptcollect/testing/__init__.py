"""Check a pipeline in one process: the invariants of its custom stages, and its error in an optimizer's updates.

>>> import ptcollect as pc
>>> pc.testing.check_pipeline(pc.ring_reduce())
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from ptcollect.foundation.value import whole_number
from ptcollect.stages.arguments import read_pipeline
from ptcollect.stages.pipeline import Pipeline
from ptcollect.testing.codec_contract import check_codec_contracts
from ptcollect.testing.declarations import check_declarations
from ptcollect.testing.trial import Trial
from ptcollect.testing.update_error import measure_update_error

__all__ = ["check_pipeline", "measure_update_error"]

_SHAPES = {"fc.weight": (12, 10), "fc.bias": (13,), "scale": (), "empty": (0, 3)}


def check_pipeline(
    pipeline: Pipeline | str,
    *,
    like: Any = None,
    ranks: int = 3,
    axes: Mapping[str, int] | None = None,
    nodes: int | Sequence[int | str] | None = None,
    steps: int | None = None,
) -> None:
    """Simulate `pipeline` on random trees, and raise if it violates one of the library's invariants (laws).

    It checks purity, determinism, exact resume from a checkpoint and resume at another world size, that NaN propagates
    and leaves the state unchanged, that error feedback loses nothing, and that `vmap` agrees with `simulate`. It also
    tests what custom stages declare, such as `consensus`, `merges`, `uses_step`, `leafwise`, `elementwise`, `averages`,
    `pointwise` and `transpose`, and a codec's `draws` and `scale_shared_by`. It warns if leaves share the scale of a
    codec that does not declare it. It cannot know what the pipeline is meant to compute.

    A custom codec is first run alone. The check names one that returns scales of the wrong shape, changes its input,
    gives codes that do not fit its bits, fails on a short last block or an empty part, or is harmed by the padding
    that it declares. Codes that do not fit, and other faults that only some models meet, are a `RuntimeWarning`, so
    run your tests with ``-W error::RuntimeWarning``.

    Args:
        pipeline: a complete pipeline or its text, with the custom stage or codec where you will use it.
        like: a tree whose structure, shapes and dtypes to use; by default a small one with odd shapes.
        ranks: the world size, at least 2. A stateful pipeline is also resumed on one more rank, or else on twice as
            many; a reducer that needs certain world sizes declares them with ``check=``.
        axes: the dims of a mesh and their sizes, in place of `ranks`.
        nodes: the number of consecutive ranks in a node, or the node of each rank, as for `simulate`; None: one node.
            A number raises `ranks` to at least two full nodes, and a list replaces it. `vmap` has no nodes, so with
            this option its results are not compared.
        steps: the number of steps to run; by default two rounds and one step.

    Returns:
        None, if all laws hold.

    Raises:
        AssertionError: a law is violated; the message gives the law, the location and the likely fix.

    >>> import ptcollect as pc
    >>> @pc.reducer
    ... async def keeps_own(x, comm):
    ...     return x
    >>> pc.testing.check_pipeline(keeps_own())  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    AssertionError: keeps_own() failed the check for agreement...
    """
    pipeline = read_pipeline("check_pipeline", pipeline, takes="pipeline")
    ranks = whole_number("check_pipeline(ranks=...)", _count_ranks(ranks, axes, nodes), least=2)
    steps = whole_number("check_pipeline(steps=...)", 2 * pipeline.period + 1 if steps is None else steps)
    like = {path: torch.zeros(shape) for path, shape in _SHAPES.items()} if like is None else like
    trial = Trial(pipeline, like, ranks, axes, nodes, torch.Generator().manual_seed(0))
    with torch.random.fork_rng(devices=[]):
        check_codec_contracts(replace(trial, generator=torch.Generator().manual_seed(1)))  # the laws keep their inputs
        start = trial.draw_tree()
        states = [pipeline.init(start) for _ in range(ranks)]
        for step in range(steps):
            trees = [trial.draw_tree() for _ in range(ranks)]
            if 0 < step < steps - 1 and pipeline.quiet(step):  # the local steps of a long round are all alike
                states = trial.simulate(trees, states).states
                continue
            run = trial.check_purity(trees, states)
            trial.check_agreement(run, step)
            trial.check_conservation(trees, states, run)
            trial.check_resume(trees, states, run)
            trial.check_nan(trees, states, step)
            if step == steps - 1 and nodes is None:
                trial.check_virtual_ranks(trees, states, run)
            states = run.states
        trial.check_transposes()
        check_declarations(trial)


def _count_ranks(ranks: int, axes: Mapping[str, int] | None, nodes: int | Sequence[int | str] | None) -> int:
    if axes:
        return math.prod(axes.values())
    if nodes is None:
        return ranks
    if isinstance(nodes, Sequence) and not isinstance(nodes, str):
        return len(nodes)
    return max(ranks, 2 * whole_number("check_pipeline(nodes=...)", nodes))
