"""The private names that adapters use of DDP and FSDP, of modules and of torch's pytree registry."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Sequence
from types import FrameType
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ptcollect.errors import PipelineError


def pytree_node(kind: type) -> Any:
    """Return the functions that torch's pytree has registered for `kind`, or None."""
    return torch.utils._pytree.SUPPORTED_NODES.get(kind)


def non_persistent_buffers(module: torch.nn.Module) -> Collection[str]:
    """Return the names of the buffers of `module` itself that its state dict leaves out."""
    return module._non_persistent_buffers_set


def spectral_norm_buffers(module: torch.nn.Module) -> Collection[str]:
    """Return the names of the singular vectors that either ``spectral_norm`` of torch keeps in `module` itself."""
    if type(module).__name__ == "_SpectralNorm":
        return ("_u", "_v")
    return [name[:-4] + side for name in module._parameters if name.endswith("_orig") for side in "uv"]


def root_mesh(mesh: Any) -> Any:
    """Return the DeviceMesh that `mesh` was sliced or flattened from."""
    return getattr(mesh, "_root_mesh", None) or mesh


# DistributedDataParallel --------------------------------------------------------------------------------------------


def ddp_parameters(ddp: Any) -> Sequence[Tensor]:
    """Return the parameters, trained or frozen, that `ddp` was built with and does not ignore."""
    return getattr(ddp, "_module_parameters", ()) if hasattr(ddp, "reducer") else ()


def ddp_bucketed_parameters(ddp: Any) -> list[Tensor]:
    """Return the parameters in the buckets of `ddp`: those that required a gradient when it was built."""
    params = list(ddp_parameters(ddp))
    count = ddp._get_ddp_logging_data().get("num_parameter_tensors") if params else 0
    if count == len(params):
        return params
    try:
        return [param for bucket in ddp.reducer._get_zeros_like_grad_buckets() for param in bucket.parameters()]
    except RuntimeError:  # a sparse bucket has no tensor before the first backward pass
        trained = [param for param in params if param.requires_grad]
        # Too many do no harm: those that DDP never delivers count as unused.
        return trained if len(trained) == count else [p for p in params if p.is_floating_point() or p.is_complex()]


def ddp_divides_by_active_ranks(ddp: Any) -> bool:
    """Whether `ddp` has entered ``join(divide_by_initial_world_size=False)``."""
    return not getattr(ddp, "_divide_by_initial_world_size", True) and ddp._join_config.enable


def ddp_has_run(ddp: Any) -> bool:
    """Whether a forward pass has gone through `ddp`."""
    return getattr(ddp, "_lazy_init_ran", True)


def ddp_hooks(ddp: Any) -> list[Any]:
    """Return the communication hooks of `ddp`."""
    return [hook for hook, _ in getattr(ddp, "_comm_hooks", ())]


def ddp_ignored_names(module: Any) -> Sequence[str]:
    """Return the names of the parameters and buffers that `module` asks DDP to leave alone."""
    return getattr(module, "_ddp_params_and_buffers_to_ignore", ())


# FSDP ---------------------------------------------------------------------------------------------------------------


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
        self.mesh = param_group.mesh_info.mesh
        self.shard_group = getattr(param_group.mesh_info, "shard_process_group", None)
        self.replicate_group = getattr(param_group.mesh_info, "replicate_process_group", None)

    @property
    def divide_factor(self) -> float:
        """What ``set_gradient_divide_factor`` has set."""
        return float(self._param_group.gradient_divide_factor)

    @property
    def has_replica_hook(self) -> bool:
        """Whether ``set_all_reduce_hook`` has set a hook."""
        return self._param_group._all_reduce_hook is not None

    def parameters(self) -> list[ShardedParameter]:
        """Return all of them."""
        return [self._describe(param) for param in self._param_group.fsdp_params]

    def parameters_being_reduced(self) -> list[ShardedParameter]:
        """Return those in the running reduce-scatter. FSDP leaves out unused ones, and passes only a flat tensor."""
        frame = _find_caller("foreach_reduce")
        if frame is None or "fsdp_params" not in frame.f_locals:
            raise PipelineError(
                f"torch {torch.__version__} does not show which parameters FSDP reduces; use a pipeline without "
                "error_feedback, partition and piecewise between shards"
            )
        return [self._describe(param) for param in frame.f_locals["fsdp_params"]]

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


def is_dummy_step() -> bool:
    """Whether torch's ``get_state_dict`` or ``set_state_dict`` is stepping an optimizer, only to create its state."""
    return _find_caller("_init_optim_state") is not None


def _find_caller(name: str) -> FrameType | None:
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != name:
        frame = frame.f_back
    return frame
