"""`overlap`: gradient synchronization that overlaps with the backward pass, without DDP."""

from __future__ import annotations

import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent import futures
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.join import Join, Joinable, JoinHook
from torch.distributed.device_mesh import DeviceMesh

from ptcollect.adapters.handle import GradientHandle
from ptcollect.adapters.join import CallbackJoinHook, choose_join_weight
from ptcollect.adapters.model.arguments import Parameters, read_gradient_pipeline
from ptcollect.adapters.model.conflicts import (
    check_conflicts,
    refuse_fsdp1_shards,
    refuse_inner_ddp,
    refuse_meta_parameters,
)
from ptcollect.adapters.model.layout import ModelLayout, describe_model
from ptcollect.adapters.model.replicas import align_replicas, combine_tensors
from ptcollect.adapters.model.rules import check_model_rules
from ptcollect.adapters.plain.backward_step import BackwardStep, Forecast, predict_usage
from ptcollect.engine.call.arrivals import Arrivals
from ptcollect.engine.call.caller import Caller, Outcome
from ptcollect.engine.call.control import Control
from ptcollect.engine.call.metrics import WaitTimer, time_launch
from ptcollect.engine.call.replica_probe import ReplicaProbe
from ptcollect.engine.call.step_probe import StepProbe
from ptcollect.engine.call.usage import Usage
from ptcollect.engine.distributed.engine import send_control, start_control, start_in_backward
from ptcollect.engine.distributed.streams import find_first_device
from ptcollect.errors import OutOfTurnError, PipelineError
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.buffers import drop_buffers_of, select_buffers, select_replicated_buffers
from ptcollect.foundation.leaves.dtensors import is_dtensor
from ptcollect.foundation.leaves.gradients import (
    gradient_template,
    on_gradient,
    run_deferred,
    with_gradients,
    write_gradients,
)
from ptcollect.foundation.leaves.sparse import predict_sparse
from ptcollect.foundation.leaves.tree import Leaves, flatten
from ptcollect.foundation.options import Group, LossScale, Options, RunOptions
from ptcollect.foundation.state.checkpoint import restore_additive_entries, zero_additive_entries
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals import graph_task, when_backward_is_over
from ptcollect.foundation.torch_internals.models import collect_parameter_ids
from ptcollect.pickling import BlankInstance
from ptcollect.reducers.broadcast import broadcast
from ptcollect.stages.comm.call_facts import StageOptions
from ptcollect.stages.params import add_params
from ptcollect.stages.pipeline import Pipeline


@eager
def overlap(
    pipeline: Pipeline | str,
    module_or_params: Parameters,
    state: State | None = None,
    *,
    group: Group | None = None,
    check: Literal["every_step", "first", "off"] = "every_step",
    loss_scale: LossScale | None = None,
    replicas: Literal["check", "broadcast", "trust"] = "check",
) -> Overlap:
    r"""Overlap gradient synchronization with the backward pass, as DDP does, but with any pipeline and without DDP.

    .. math:: \text{grad}_p \leftarrow \text{pipeline}(\text{grad})_p

    The communication thread sends each bucket as soon as its gradients are ready. Results are bitwise identical to
    `sync_grads` after backward: a gradient that is missing on some ranks counts as zeros there, and one that is missing
    on all ranks is left unchanged.

    The result is always that of the gradients as they are at ``wait()``. Sending starts early on the assumption that a
    step repeats the previous one: as many backward passes, and no change to the gradients before ``wait()``. A step
    that differs is sent a second time, so `sync_grads` is faster if most steps differ. The used parameters may change
    freely. On a GPU, an edit through ``.data`` is not noticed.

    Args:
        pipeline: a gradient pipeline or its text. It starts only after backward if it first needs the whole tree,
            as with a leading `clip_by_global_norm`, or if it uses some mesh dims only for a subset of the leaves or for
            a norm.
        module_or_params: as for `sync_grads`.
        state: the state to resume from; None: the initial state.
        group: the ranks to synchronize; None: all.
        check: see `RunOptions`.
        loss_scale: the `torch.amp.GradScaler`, if the loss is scaled; see `RunOptions`.
        replicas: how to handle parameters and buffers that differ between ranks at the start. ``"check"`` raises,
            ``"broadcast"`` copies those of rank 0, and ``"trust"`` skips the comparison.

    Returns:
        A handle: `Overlap.wait` before each optimizer step, or ``with handle: loss.backward()``.

    Raises:
        PipelineError: the pipeline reaches no consensus or works on parameters.
        TreeMismatchError: the replicas differ; the message names the first parameter that does.

    >>> import torch, ptcollect as pc
    >>> model = torch.nn.Linear(2, 1, bias=False)
    >>> handle = pc.overlap(pc.chain(pc.bucketize(), pc.ring_reduce()), model)
    >>> with handle.no_sync():  # gradients accumulate
    ...     model(torch.ones(1, 2)).sum().backward()
    >>> model(torch.ones(1, 2)).sum().backward()
    >>> handle.wait()
    >>> model.weight.grad
    tensor([[2., 2.]])
    >>> handle.remove()
    """
    pipeline = read_gradient_pipeline("overlap", pipeline, module_or_params)
    layout = describe_model(module_or_params)
    module, params = layout.module, layout.parameters
    refuse_inner_ddp(pipeline, layout, group)
    if not pipeline.consensus:
        raise PipelineError(
            f"overlap({pipeline.as_typed}, ...): ranks would end with gradients that are not bitwise identical, so the "
            "replicas would drift apart; use a pipeline that gives all ranks the same result, such as average()"
        )
    options: RunOptions = {"group": group, "check": check, "loss_scale": loss_scale, "missing": "zeros"}
    Options.read(options, reads_scale=False)
    refuse_fsdp1_shards("overlap", pipeline, layout, group)
    if module is not None and replicas == "broadcast":
        buffers = select_buffers(module, copies=True)
    else:
        buffers = select_replicated_buffers(module)
    cut = next((name for name, p in params.items() if is_dtensor(p)), None)
    if cut is not None:
        raise PipelineError(
            f"overlap({pipeline.as_typed}, ...): parameter {cut!r} is a DTensor, which overlap does not support; under "
            'FSDP2, use sync_fsdp(pipeline, model, mesh["replicate"]), and otherwise call sync_grads after backward'
        )
    refuse_meta_parameters("overlap", params)
    check_model_rules(pipeline, layout, group)
    align_replicas(pipeline, layout.plain_parameters | buffers, group, replicas)
    handle = Overlap(pipeline, params, state, options, module)
    handle.drift.is_enabled &= replicas != "trust"
    handle.watch_steps(f"overlap({pipeline.as_typed})", module, params)
    return handle


# `Overlap`: the handle that `overlap` returns.


_AGES = 16  # see `_vote`; ages that differ by a multiple of it look equal
_calls: Counter[int] = Counter()  # the number of calls that handles have made, by the id of their group


class Overlap(GradientHandle, Joinable):
    """Synchronizes the gradients of some parameters during backward; made by `overlap`.

    It is a `Joinable`: under ``with Join([handle])`` ranks may have uneven inputs, as with DDP.

    >>> import torch, ptcollect as pc
    >>> model = torch.nn.Linear(2, 1, bias=False)
    >>> with pc.overlap(pc.ring_reduce(), model) as handle:
    ...     model(torch.ones(1, 2)).sum().backward()
    >>> model.weight.grad, handle.state
    (tensor([[1., 1.]]), {})
    >>> handle.remove()
    """

    def __init__(
        self,
        pipeline: Pipeline,
        params: dict[str, Tensor],
        state: State | None,
        options: RunOptions,
        module: torch.nn.Module | None = None,
    ) -> None:
        GradientHandle.__init__(self, pipeline, options, keeps_spans=True)
        Joinable.__init__(self)
        if lazy := next((name for name, param in params.items() if torch.nn.parameter.is_lazy(param)), None):
            raise PipelineError(f"parameter {lazy!r} is not initialized yet; as for DDP, run a forward pass first")
        self._module = module
        self._params = {name: params[name] for name in flatten(params)[0]}
        self._known = {id(param): param for param in (() if module is None else module.parameters())}
        self._trained: Leaves = {}
        self._trained = self._find_trained()
        self._expected = Usage(frozenset(self._trained), predict_sparse(module, self._params))
        self.state = self._init_state()
        if state is not None:
            self.load_state_dict(state)
        self._probe: ReplicaProbe | None = None
        self._step_probe: StepProbe | None = None
        self._removed = False
        self._in_join = self._has_joined = self._divides_by_active = False
        self._turn = self._skipped = 0
        self.is_accumulating: Callable[[], bool] = lambda: False
        """Whether the running pass is followed by another, as under DDP's ``no_sync``."""
        self._forecast = Forecast()
        self._wants_prediction = False
        self._step: BackwardStep | None = None
        self._lock = threading.Lock()  # autograd has a thread per device
        # Frozen parameters get a hook too: they may be unfrozen later.
        self._hooks = [on_gradient(param, _make_hook(name, weakref.ref(self))) for name, param in self._params.items()]
        self.take_number()

    @property
    def _like(self) -> Leaves:
        return {name: gradient_template(param) for name, param in self._trained.items()}

    @property
    def has_open_call(self) -> bool:
        return self._step is not None

    def __reduce__(self) -> tuple[Any, ...]:
        make_blank = BlankInstance("Overlap") if type(self) is Overlap else partial(object.__new__, type(self))
        return make_blank, (), self.__getstate__()

    def __getstate__(self) -> dict[str, Any]:
        """Make copies and pickles of this handle inactive, as after `remove`, because a copied model has no hooks."""
        return {"pipeline": self.pipeline, "_removed": True, "_hooks": [], "_step": None}

    @eager
    def wait(self) -> None:
        """Finish the step and write the results to ``.grad``, in place. Any number of backward passes may precede it.

        Raises:
            PtcollectError: as for `Pipeline.update`, or a backward pass raised. Gradients and state are unchanged.
        """
        self._refuse_removed()
        step = self._current_step()
        if self._in_join:
            Join.notify_join_context(self)
        if step.arrivals.broke_off:
            self._abandon("the backward pass on this rank was interrupted before it finished")
            raise PipelineError(
                "overlap: the backward pass on this rank was interrupted before it finished; skip this step"
            )
        self._step = None
        with WaitTimer(self._meter, find_first_device(self._trained)):
            outcome = self._finish(step, self._start)
            self.step_state.current = outcome.state
            write_gradients(self._params, outcome.tree)
        self.step_state.end_pass(lambda: with_gradients(step.params))
        self._count_step()
        check_conflicts("overlap", self.pipeline, ModelLayout(dict(step.params)), self._options["group"])
        self.drift.report(self._probe)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Return a context in which gradients only accumulate; the next backward outside it synchronizes their sum."""
        was_paused, self.is_paused = self.is_paused, True
        try:
            yield
        finally:
            self.is_paused = was_paused

    def remove(self) -> None:
        """Remove the hooks from the parameters."""
        if self._removed:
            return
        self._removed = True
        for hook in filter(None, self._hooks):
            hook.remove()
        self._abandon("handle.remove() was called before handle.wait()")
        self.stop_watching()

    def __enter__(self) -> Overlap:
        self._refuse_removed()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        if error is None:
            self.wait()
            return
        if not self.is_paused:
            with suppress(PipelineError):
                self._current_step()  # also before the first gradient: the peers' calls have begun, or will
        self._abandon(f"{type(error).__name__}: {error}")

    # During backward.

    @eager
    def _record(self, name: str) -> None:
        step, task = self._step, graph_task()
        if step is None or step.graph_task != task:  # the gradients of one task need these checks only once
            step = None
            self._check_backward()
        if self.is_paused or self.is_accumulating():
            return
        step = step or self._follow_graph_task(task)
        if step.undelivered > 1:
            step.record(name, self._start)
        else:
            with self._time_launch():  # the last gradient lets the call end
                step.record(name, self._start)

    def _check_backward(self) -> None:
        """Raise if this handle does not support the running backward pass. `overlap` supports all."""

    def _follow_graph_task(self, task: int) -> BackwardStep:
        """Return the step to which autograd's graph task number `task` belongs, and arrange to learn of its end."""
        if self._step is not None and self._step.arrivals.broke_off:
            self._abandon("the previous backward pass was interrupted before it finished")
        step = self._current_step()
        if step.arrivals.watch():
            when_backward_is_over(self._end_pass)
        step.graph_task = None if task == -1 else task  # compiled autograd gives every pass that number
        return step

    @eager
    def _end_pass(self) -> None:
        if self._step is not None and self._step.in_pass:
            with self._time_launch():
                self._step.end_pass(snapshot=True)

    def _time_launch(self) -> AbstractContextManager[None]:
        return time_launch(self._meter, find_first_device(self._trained))

    def _current_step(self) -> BackwardStep:
        if self._step is None:
            params = self._trained = self._find_trained()
            # A DDP writes the gradients until backward ends. It may be newer than this handle, as under replicate().
            if any(wrapper.is_running for wrapper in ModelLayout(params).wrappers):
                self._forecast = replace(self._forecast, edited=True)
            # On GPUs, a call during backward would block on the joined ranks, which learn of the step only in `wait`.
            if self._in_join and find_first_device(params).type != "cpu":
                self._forecast = replace(self._forecast, edited=True)
            self.step_state.begin_pass(is_joining=self._in_join)
            self._probe = self._step_probe = None
            if not self._in_join:  # ranks that have joined have older weights, and count no steps
                self.drift.count_step()
                self._probe = self.drift.make_probe(self.pipeline, params, self._options["group"])
            if self.step_check is not None and not self._has_joined:
                self._step_probe = self.step_check.begin_call()
            self._step = BackwardStep(params, Arrivals(self._like, self._expected, certain=False), self._forecast)
        return self._step

    def _find_trained(self) -> dict[str, Tensor]:
        if self._module is not None and not collect_parameter_ids(self._module) <= self._known.keys():
            new = (name for name, p in self._module.named_parameters() if p.requires_grad and id(p) not in self._known)
            if (name := next(new, None)) is not None:  # a module may hide parameters
                raise PipelineError(self._describe_new_parameter(name))
        # As under DDP, a parameter that was trained once stays in the call: other ranks may not have frozen it.
        return {name: param for name, param in self._params.items() if param.requires_grad or name in self._trained}

    def drop_added(self, buffers: Leaves) -> Leaves:
        """Return `buffers` without those of frozen modules that were added later, perhaps on this rank alone."""
        if self._module is None:
            return buffers
        return drop_buffers_of(self._module, collect_parameter_ids(self._module) - self._known.keys(), buffers)

    def _describe_new_parameter(self, name: str) -> str:
        return (
            f"overlap: the module has a new parameter {name!r}, which would not be synchronized; after adding or "
            "replacing layers write\n"
            "    handle.remove()\n"
            '    handle = pc.overlap(pipeline, module, handle.state, replicas="broadcast")'
        )

    def _start(self, arrivals: Arrivals, *, joined: bool = False, is_repeat: bool = False) -> Future[Outcome]:
        state, options = self.step_state.current, self._options.copy()
        if joined:
            state = zero_additive_entries(state, self.pipeline.by_state_key)
        if self._in_join:
            options["weight"] = choose_join_weight(self.pipeline, options, joined, self._divides_by_active)
        elif self._lacks_samples:
            options["weight"] = 0.0
        if self.pipeline._reads_params:
            options = add_params(options, self._params)
        if self._wants_prediction and not is_repeat:
            arrivals.prediction = predict_usage({} if joined else self._trained)
        self._turn, self._skipped = self._count_call(), self._meter.skipped
        caller = Caller(
            "gradient hooks",
            self.pipeline,
            self._meter,
            dense_bytes=0 if is_repeat else None,
            stage_options=StageOptions(keeps_spans=bool(self._span_keepers)),
            defers_writes=True,
            role="early",
            handle=self.number,
            probe=None if joined else self._probe,
            step_probe=None if joined else self._step_probe,
        )
        with self._time_launch():
            return start_in_backward(self.pipeline, arrivals, state, options, caller)

    # After backward.

    def _finish(self, step: BackwardStep, start: Callable[..., Future[Outcome]]) -> Outcome:
        """Return the result of the step's speculative pipeline call, or repeat the call if it is stale on any rank.

        The first call began during backward, on a guess that the gradients were final. Each rank knows only whether
        its own guess held, so the ranks vote. The call has changed nothing yet: its writes are deferred until here.
        """
        edited = step.was_edited()
        outdated = step.outdated or (edited and step.job is not None)
        job = step.job or start(step.arrivals)
        step.deliver_rest()
        try:
            job.result()
        except OutOfTurnError:  # a peer's backward reached another handle first
            outdated = True
        self._wants_prediction = step.arrivals.wants_prediction
        flags = self._vote(outdated=outdated, edited=edited)
        self._forecast = Forecast(step.passes or self._forecast.passes, step.accumulations, "edited" in flags)
        # Without the consistency check, a call may have been paired with that of another handle with the same shapes.
        if "outdated" in flags or sum(flag.startswith("age") for flag in flags) > 1:
            self._meter.skipped = self._skipped
            has_succeeded = job.exception() is None
            if has_succeeded:
                job.result().writes.clear()  # this frees the stale results before the repeat
            arrivals = Arrivals(step.arrivals.like, Usage(frozenset(self._trained)), certain=False, early=False)
            step = BackwardStep(step.params, arrivals, self._forecast)
            step.deliver_rest()
            job = start(step.arrivals, is_repeat=has_succeeded)
        outcome = job.result()
        run_deferred(outcome.writes)
        self._expected = step.arrivals.usage
        return outcome

    def _vote(self, **flags: bool) -> set[str]:
        """Exchange `flags` between the ranks, and return the names that any rank has set.

        The vote also shows whether the ranks started their handles' calls in the same order. The *age* of this step's
        call is the number of calls that handles have made on the group since then, and is equal on all ranks if so. A
        vote carries only flags, which cost no further message, so each rank sets the one flag ``age<n>`` that stands
        for its age, modulo `_AGES`. The ages differ if more than one of these flags is returned.
        """
        while True:
            age = (self._count_call() - self._turn) % _AGES
            vote = Control("handle.wait()", flags | {f"age{i}": i == age for i in range(_AGES)})
            with suppress(OutOfTurnError):  # a peer had started the call of another handle; that has failed now
                return set(send_control(vote, self.run_options, Caller(role="vote")).flags)

    def _count_call(self) -> int:
        group = self._options["group"]
        key = id(dist.group.WORLD if group is None else group)
        _calls[key] += 1
        return _calls[key]

    def _abandon(self, reason: str) -> None:
        """Make the current step fail on all ranks."""
        step, self._step = self._step, None
        if step is None:
            return
        job = step.job or self._start(step.arrivals)
        if step.arrivals.open:
            step.arrivals.abort(PipelineError(f"overlap: {reason}"))
        elif not futures.wait([job], timeout=1).done or job.exception() is None:
            # The call has all its gradients, so the peers will reach the vote.
            self._count_call()
            start_control(Control("handle.wait()", failure=f"overlap: {reason}"), self._options["group"])
        futures.wait([job], timeout=1)  # so that the peers are notified before this thread continues

    def _refuse_removed(self) -> None:
        if self._removed:
            raise PipelineError("overlap: the handle was removed; make a new one with overlap(pipeline, module, state)")

    # Uneven inputs.

    def join_hook(self, **kwargs: Any) -> JoinHook:
        """Return the hook for `Join`. ``divide_by_initial_world_size`` means what it means for DDP."""
        self._in_join = self._has_joined = True  # afterwards, the ranks' schedulers are at different steps
        self._divides_by_active = not kwargs.get("divide_by_initial_world_size", True)
        return CallbackJoinHook(self._shadow_step, self._leave_join)

    @property
    def join_device(self) -> torch.device:
        """The device of the parameters."""
        return next(iter(self._params.values())).device

    @property
    def join_process_group(self) -> Any:
        """The process group on which `Join` counts the ranks that still have inputs."""
        group = self._options["group"]
        return group.get_group() if isinstance(group, DeviceMesh) else group or dist.group.WORLD

    def _shadow_step(self) -> None:
        """Contribute zeros to a step of the other ranks, after this rank has joined. Its residual is not sent."""
        step = BackwardStep({}, Arrivals(self._like, self._expected, certain=False), self._forecast)
        state = self._finish(step, partial(self._start, joined=True)).state
        self.state = restore_additive_entries(self.state, state, self.pipeline.by_state_key)
        self.steps += 1

    def _leave_join(self, is_last_joiner: bool) -> None:
        """Give all ranks the model of a rank that took every step."""
        self._in_join = self._divides_by_active = False
        group = self.join_process_group
        root = torch.tensor(dist.get_rank(group) if is_last_joiner else -1, device=self.join_device)
        dist.all_reduce(root, dist.ReduceOp.MAX, group)
        buffers = self.drop_added(select_replicated_buffers(self._module))
        tensors = ModelLayout(self._params).plain_parameters | buffers
        combine_tensors(broadcast(root=int(root)), tensors, {"group": group})


def _make_hook(name: str, reference: weakref.ref[Overlap]) -> Callable[[Tensor], None]:
    # A parameter that held its handle, which holds the parameter, would never be freed.
    def record_gradient(_: Tensor) -> None:
        handle = reference()
        if handle is not None:
            with handle._lock:
                handle._record(name)

    return record_gradient
