"""The private names that adapters use of FSDP2 and of FullyShardedDataParallel."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor

from ptcollect.errors import PipelineError
from ptcollect.torch_internals.methods import wrap_method

_with_replicas: WeakSet[Any] = WeakSet()


def is_flattened_by_fsdp1(param: Tensor) -> bool:
    """Whether `param` is a flat parameter of FullyShardedDataParallel, or a view into one."""
    return getattr(param, "_is_flat_param", False) or getattr(param, "_fsdp_flattened", False)


def fsdp1_replicate_group(wrapper: Any) -> Any:
    """Return the process group of the replicas that a FullyShardedDataParallel averages, or None."""
    if wrapper.sharding_strategy.name == "NO_SHARD":
        return wrapper.process_group
    return getattr(wrapper, "_inter_node_pg", None)


class ShardedParameter(NamedTuple):
    """A parameter that FSDP2 manages."""

    key: int
    """Its identity, which survives ``to_empty`` and ``load_state_dict(assign=True)``."""
    device: torch.device
    """Where its gradient is reduced."""
    shard: Tensor
    shape: tuple[int, ...]
    """The shape of all shards, concatenated along dim 0."""


class FSDPUnit:
    """Parameters that FSDP2 gathers and reduces together."""

    def __init__(self, param_group: Any) -> None:
        self._param_group = param_group
        self.key = id(param_group)
        """Equal for the modules of ``fully_shard([a, b])``."""
        self.device: torch.device = param_group.device
        """Where its gradients are reduced."""
        self.mesh = param_group.mesh_info.mesh
        self.shard_group: Any = getattr(param_group.mesh_info, "shard_process_group", None)
        self.replicate_group = getattr(param_group.mesh_info, "replicate_process_group", None)

    @property
    def divide_factor(self) -> float:
        """What ``set_gradient_divide_factor`` has set."""
        return float(self._param_group.gradient_divide_factor)

    @property
    def offloads(self) -> bool:
        """Whether FSDP copies its gradients to the CPU."""
        return any(param.offload_to_cpu for param in self._param_group.fsdp_params)

    @property
    def has_replicas(self) -> bool:
        """Whether a hook of ``set_all_reduce_hook``, or a caller of `note_replicas`, averages with other ranks."""
        return self._param_group._all_reduce_hook is not None or self._param_group in _with_replicas

    def note_replicas(self) -> Callable[[], None]:
        """Make `has_replicas` true, and return a function that undoes that."""
        _with_replicas.add(self._param_group)
        return lambda: _with_replicas.discard(self._param_group)

    @property
    def reduces(self) -> bool:
        """Whether backward reduces its gradients; False under ``set_requires_gradient_sync(False)``."""
        return bool(self._param_group.reduce_grads)

    @property
    def awaits_backward(self) -> bool:
        """Whether it is trained, and has had a forward pass whose backward pass is not finalized."""
        is_trained = any(param.sharded_param.requires_grad for param in self._param_group.fsdp_params)
        return is_trained and bool(self._param_group._post_forward_indices)

    def parameters(self) -> list[ShardedParameter]:
        """Return all of them."""
        return [self._describe(param) for param in self._param_group.fsdp_params]

    def list_shards(self) -> list[Tensor]:
        """Return this rank's shards of all of them, which an optimizer holds."""
        return [param.sharded_param for param in self._param_group.fsdp_params]

    def parameters_being_reduced(self) -> list[ShardedParameter]:
        """Return those in the running reduce-scatter. FSDP leaves out unused ones, and passes only a flat tensor."""
        return [self._describe(param) for param in _read_reduction("fsdp_params")]

    def on_reduced(self, function: Callable[[Tensor], object]) -> Callable[[], None]:
        """Call `function` with the flat result of each reduction, and return a function that stops it.

        FSDP has room for one all-reduce hook. That stays the user's, and runs first.
        """
        group = self._param_group

        def reduce_gradients(post_backward: Callable[..., None], *args: Any) -> None:
            previous = group._all_reduce_hook

            def hook(output: Tensor) -> None:
                # A hook moves FSDP's later reads to this stream, but only under HSDP does it keep the buffer for them.
                if not output.is_cpu:
                    output.record_stream(torch.accelerator.current_stream(output.device))
                if previous is not None:
                    previous(output)
                function(output)

            group._all_reduce_hook = hook
            try:
                post_backward(*args)
            finally:
                group._all_reduce_hook = previous

        return wrap_method(group, "post_backward", reduce_gradients)

    def replace_collectives(self, reduce_scatter: Any, all_gather: Any | None) -> Callable[[], None]:
        """Install custom collectives and return a function that restores the previous ones, which have no getter."""
        group = self._param_group
        before = {name: getattr(group, name) for name in ("_reduce_scatter_comm", "_all_gather_comm")}
        group._reduce_scatter_comm, group._all_gather_comm = reduce_scatter, all_gather or group._all_gather_comm
        return lambda: vars(group).update(before)

    def pause_reduction(self) -> Callable[[], None]:
        """Do what ``set_requires_gradient_sync(False)`` does, and return a function that undoes it."""
        group = self._param_group
        before = {name: getattr(group, name) for name in ("reduce_grads", "all_reduce_grads")}
        vars(group).update(dict.fromkeys(before, False))
        return lambda: vars(group).update(before)

    def _describe(self, param: Any) -> ShardedParameter:
        rows, *rest = param.sharded_size
        shape = param._orig_size if param.fsdp_placement.dim == 0 else (rows * param.mesh_info.shard_mesh_size, *rest)
        return ShardedParameter(id(param), param.device, param.sharded_param, tuple(shape))


def fsdp_units(module: Any) -> list[FSDPUnit]:
    """Return the units of a module that ``fully_shard`` was called on, without those of its children."""
    state = module._get_fsdp_state()
    groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    return [FSDPUnit(group) for group in groups if group is not None]


def after_fsdp_backward(module: Any, function: Callable[[], None]) -> Callable[[], None]:
    """Call `function` whenever `module`, as a root, has finalized a backward pass; return a function that stops it."""

    def finalize(method: Callable[[], None]) -> None:
        method()
        function()

    return wrap_method(module._get_fsdp_state(), "_root_post_backward_final_callback", finalize)


def read_divisors() -> tuple[float, float]:
    """Return by what FSDP divides the gradients before and after the running reduction."""
    return _read_reduction("predivide_factor") or 1.0, _read_reduction("postdivide_factor") or 1.0


def _read_reduction(name: str) -> Any:
    """Return a local variable of FSDP's running reduction, which passes only flat tensors to hooks and collectives."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "foreach_reduce":
        frame = frame.f_back
    if frame is None or name not in frame.f_locals:
        raise PipelineError(
            f"torch {torch.__version__} does not show the {name} of FSDP's reduction; between shards use a pipeline "
            "without maps, error_feedback, partition and piecewise"
        )
    return frame.f_locals[name]
