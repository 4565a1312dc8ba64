"""`Attachment`: the handle that `attach` returns."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch.distributed.algorithms.join import Joinable, JoinHook

from ptcollect.adapters.after_backward import AutomaticOverlap
from ptcollect.adapters.handle import Handle
from ptcollect.adapters.loop import sync_params
from ptcollect.adapters.parameter_sync import ParameterSync
from ptcollect.adapters.start import compare, replicated
from ptcollect.errors import PipelineError, TreeMismatchError
from ptcollect.leaves.buffers import BufferChoice, select_buffers
from ptcollect.reducers.all_to_all import all_to_all_avg
from ptcollect.reducers.trimmed_mean import median_avg
from ptcollect.stages.chain import chain
from ptcollect.stages.pipeline import Pipeline
from ptcollect.state.layout import State
from ptcollect.transforms.bucketize import bucketize


@dataclass(eq=False, repr=False)
class Attachment(Joinable):
    """A pipeline that is attached to a model; made by `attach`.

    With a gradient pipeline on a module or DDP it is a `Joinable`, for uneven inputs: ``with Join([handle])``.

    >>> import torch, ptcollect as pc
    >>> model = torch.nn.Linear(2, 1)
    >>> handle = pc.attach("ring_reduce()", model)
    >>> handle, handle.metrics()["bytes"]
    (attach(ring_reduce()), 0.0)
    >>> handle.remove()
    """

    _adapter: Handle
    _model: torch.nn.Module
    _buffers: BufferChoice
    _controller: Any
    """The object whose ``no_sync`` and `Joinable` methods apply: DDP, the adapter, or None."""
    _undo: ExitStack

    def __repr__(self) -> str:
        return f"attach({self.pipeline!r})"

    def __reduce__(self) -> tuple[Callable[[], None], tuple[()]]:
        """Become None in a copy or a pickle, such as that of a model which holds it: the copy is not attached."""
        return type(None), ()

    @property
    def pipeline(self) -> Pipeline:
        """The attached pipeline."""
        return self._adapter.pipeline

    @property
    def state(self) -> State:
        """The pipeline's state on this rank."""
        return self._adapter.state

    def no_sync(self) -> AbstractContextManager[Any]:
        """Return a context in which gradients only accumulate. As for DDP, it must contain the forward pass too."""
        return ExitStack() if self._controller is None else self._controller.no_sync()

    def metrics(self) -> dict[str, float]:
        """Return this rank's totals since `attach`, with the keys of `ptcollect.metrics`. Reading resets nothing."""
        return self._adapter.metrics()

    def state_dict(self, *, gather: bool = True) -> State:
        """Return a checkpoint, as `consolidate` does; call it on all ranks.

        With a parameter pipeline it also holds each rank's own weights, optimizer state and loss scale.
        """
        return self._adapter.state_dict(gather=gather)

    def load_state_dict(self, state: State) -> None:
        """Resume from `state`, at any world size. Call it after loading the model and the optimizer.

        Raises:
            PipelineError: `state` belongs to another pipeline or model.
        """
        self._adapter.load_state_dict(state)

    def finish(self) -> None:
        """Give all ranks the same model; call it on all of them before the final save.

        It averages the running statistics and, with a parameter pipeline, the local steps since the last outer step,
        uncompressed. Nothing is averaged if the ranks already agree. Training can continue afterwards.
        """
        adapter, group = self._adapter, self._adapter._options["group"]
        if not isinstance(adapter, (ParameterSync, AutomaticOverlap)):
            return  # DDP and FSDP have their own rules for buffers
        tensors = select_buffers(self._model, self._buffers)
        if isinstance(adapter, ParameterSync):
            tensors |= adapter.tensors_ever_trained()
        shared = replicated(self.pipeline, tensors, group)
        with suppress(TreeMismatchError):
            compare(shared, tensors, group)
            return
        if isinstance(adapter, ParameterSync):
            adapter.keep_local_weights()
        reducers = self.pipeline.reducers()
        is_robust = any(each.consensus and each.result != "mean" and each.name != "senders_avg" for each in reducers)
        options: Any = {"group": group, "meter": adapter._meter}
        for axis, names in shared.items():
            if names:
                average = chain(bucketize(), (median_avg if is_robust else all_to_all_avg)(axis=axis))
                sync_params(average, {name: tensors[name].detach() for name in names}, **options)

    def remove(self) -> None:
        """Detach the pipeline, so that DDP or FSDP communicates as before. After local steps call `finish` first."""
        self._undo.close()

    def join_hook(self, **kwargs: Any) -> JoinHook:
        """Return the hook for `Join`.

        Raises:
            PipelineError: the model is sharded, or the pipeline works on parameters.
        """
        if not isinstance(self._controller, Joinable):
            raise PipelineError(f"{self!r} needs the same number of steps on all ranks; pad or drop the last batches")
        return self._controller.join_hook(**kwargs)

    @property
    def join_device(self) -> Any:
        """The device on which `Join` communicates."""
        return self._controller.join_device

    @property
    def join_process_group(self) -> Any:
        """The process group on which `Join` communicates."""
        return self._controller.join_process_group

    def __setattr__(self, name: str, value: Any) -> None:
        # Join configures a Joinable by assignment.
        object.__setattr__(self._controller if name.startswith("_join") else self, name, value)
