"""Wrappers of the private APIs of DDP, ``replicate()``, modules and torch's pytree registry that the adapters use."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.nn.utils.prune import BasePruningMethod

from ptcollect.errors import PipelineError
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.heap import find_instances
from ptcollect.foundation.torch_internals.methods import wrap_method


def pytree_node(kind: type) -> Any:
    """Return the functions that torch's pytree has registered for `kind`, or None."""
    return torch.utils._pytree.SUPPORTED_NODES.get(kind)


def non_persistent_buffers(module: torch.nn.Module) -> Collection[str]:
    """Return the names of the buffers of `module` itself that its state dict leaves out."""
    return module._non_persistent_buffers_set


def spectral_norm_buffers(module: torch.nn.Module) -> Collection[str]:
    """Return the names of the singular-vector buffers that spectral norm keeps directly in `module`.

    Both the hook-based and the parametrization-based ``spectral_norm`` are supported.
    """
    if type(module).__name__ == "_SpectralNorm":
        return ("_u", "_v")
    names = dict(module._parameters.items())  # those of a scripted module cannot be iterated
    return [name[:-4] + side for name in names if name.endswith("_orig") for side in "uv"]


def pruning_masks(module: torch.nn.Module) -> Collection[str]:
    """Return the names of the buffers that the hooks of ``torch.nn.utils.prune`` on `module` itself use as masks."""
    hooks = module._forward_pre_hooks.values()
    return [f"{hook._tensor_name}_mask" for hook in hooks if isinstance(hook, BasePruningMethod)]


def watch_state_dict(
    module: torch.nn.Module, before: Callable[[], None], around_load: Callable[[], AbstractContextManager[None]]
) -> ExitStack:
    """Call `before` ahead of saving or loading the module's own tensors, and load them within ``around_load()``.

    Closing the returned stack undoes this.

    torch's hooks for this would end up in pickles of the module, and scripted modules refuse them.
    """

    def save(method: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        before()
        method(*args, **kwargs)

    def load(method: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        before()
        with around_load():
            method(*args, **kwargs)

    undo = ExitStack()
    undo.callback(wrap_method(module, "_save_to_state_dict", save))
    undo.callback(wrap_method(module, "_load_from_state_dict", load))
    return undo


def root_mesh(mesh: Any) -> Any:
    """Return the DeviceMesh that `mesh` was sliced or flattened from."""
    if hasattr(mesh, "_root_mesh"):
        return mesh._root_mesh or mesh
    return torch.distributed.device_mesh._mesh_resources.get_root_mesh(mesh)  # before torch 2.10


# DistributedDataParallel --------------------------------------------------------------------------------------------


# Each reducer holds a reference to its class. None can exist before a process group does.
_Reducer = torch.distributed.Reducer  # type: ignore[attr-defined]  # not in its __all__
_REFERENCES_WITHOUT_DDP = 0 if torch.distributed.is_initialized() else sys.getrefcount(_Reducer)


def count_ddps() -> int:
    """Return an upper bound of the number of DDP modules in this process, without a search."""
    return sys.getrefcount(_Reducer) - _REFERENCES_WITHOUT_DDP


def ddp_parameters(ddp: Any) -> Sequence[Tensor]:
    """Return the parameters, trained or frozen, that `ddp` was built with and does not ignore."""
    return getattr(ddp, "_module_parameters", ()) if hasattr(ddp, "reducer") else ()


def ddp_steps_in_backward(ddp: Any) -> bool:
    """Return whether `ddp` runs optimizers of ``_apply_optimizer_in_backward`` in its communication hook."""
    return any(hasattr(param, "_in_backward_optimizers") for param in ddp_parameters(ddp))


def ddp_bucketed_parameters(ddp: Any) -> list[Tensor]:
    """Return the parameters in the buckets of `ddp`: those that required a gradient when it was built.

    Within a communication hook this would deadlock, because the reducer holds its lock.
    """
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


def ddp_is_joining(ddp: Any) -> bool:
    """Whether `ddp` has entered ``join()``. Nothing records that it has left."""
    return bool(ddp._join_config.enable)


def ddp_finalizes_manually(ddp: Any) -> bool:
    """Whether `ddp` defers waiting for its buckets and writing ``.grad`` until ``finalize_backward`` is called.

    Always False in torch versions without manual finalization.
    """
    return getattr(ddp, "require_manual_backward_finalization", False)


def ddp_skips_unused_buckets(ddp: Any) -> bool:
    """Whether `ddp` was built with ``skip_all_reduce_unused_params``, which older releases lack."""
    return getattr(ddp, "skip_all_reduce_unused_params", False)


def ddp_uses_python_reducer(ddp: Any) -> bool:
    """Whether `ddp` was built for compiled autograd, and so reduces each gradient in a Python hook."""
    return getattr(ddp, "_use_python_reducer", False)


def pause_python_reducer(ddp: Any) -> Callable[[], None]:
    """Remove the hooks of DDP's Python reducer, if it has that, and return a function that adds them again."""
    if not ddp_uses_python_reducer(ddp):
        return lambda: None
    while ddp._accum_grad_hooks:
        ddp._accum_grad_hooks.pop().remove()
    resume: Callable[[], None] = ddp._register_accum_grad_hook
    return resume


def find_hook_state(ddp: Any, hook: Any) -> Any:
    """Return the state with which `hook` was registered with `ddp`, or None."""
    return next((state for each, state in getattr(ddp, "_comm_hooks", ()) if each is hook), None)


def ddp_divides_by_active_ranks(ddp: Any) -> bool:
    """Whether `ddp` has entered ``join(divide_by_initial_world_size=False)``."""
    return not getattr(ddp, "_divide_by_initial_world_size", True) and ddp._join_config.enable


def disconnect_ddp_reducer(ddp: Any) -> None:
    """Hide all gradients from the reducer of `ddp`, until `rebuild_ddp_reducer`."""
    if hasattr(ddp, "reducer"):
        ddp._remove_autograd_hooks()


def rebuild_ddp_reducer(ddp: Any, without: Any = None) -> None:
    """Replace the reducer of `ddp` with a new one, and re-register all communication hooks except `without`.

    A new reducer is the only way to remove a hook. It also resets the count of passes under ``static_graph``, which
    includes passes whose gradients were not reduced.
    """
    if not hasattr(ddp, "reducer"):  # all parameters have a delayed all-reduce
        return
    managed = {id(param) for param in ddp_bucketed_parameters(ddp)}
    leaves = [param for param in ddp.module.parameters() if param.is_leaf]  # torchrec's tables are views
    changed = [param for param in leaves if param.requires_grad != (id(param) in managed)]
    # In a copy of an attached DDP module, the hook is None.
    hooks = [(hook, state) for hook, state in ddp._comm_hooks if hook is not None and hook is not without]
    with torch.inference_mode(False), ExitStack() as restore:
        for param in changed:  # it manages those that were trained when it was built
            restore.callback(param.requires_grad_, param.requires_grad)
            param.requires_grad_(not param.requires_grad)
        params, sparse = ddp._build_params_for_reducer()
        if not params:  # all were replaced
            return
        ddp._remove_autograd_hooks()
        ddp._ddp_init_helper(params, sparse, ddp._build_debug_param_to_name_mapping(params), ddp.static_graph)
    ddp._comm_hooks, ddp._has_rebuilt_buckets, ddp.require_forward_param_sync = [], False, True
    if ddp.static_graph:
        ddp._static_graph_delay_allreduce_enqueued = False
        ddp.reducer._set_static_graph()
        ddp.logger._set_static_graph()
    if ddp_finalizes_manually(ddp):
        ddp.require_manual_backward_finalization = True  # the setter informs the new reducer
    for hook, state in hooks:
        ddp.register_comm_hook(state, hook)


def ddp_has_run(ddp: Any) -> bool:
    """Whether a forward pass has gone through `ddp`."""
    return getattr(ddp, "_lazy_init_ran", True)


def ddp_hooks(ddp: Any) -> list[Any]:
    """Return the communication hooks of `ddp`."""
    return [hook for hook, _ in getattr(ddp, "_comm_hooks", ())]


def ddp_ignored_names(module: Any) -> Sequence[str]:
    """Return the names of the parameters and buffers that `module` asks DDP to leave alone."""
    return getattr(module, "_ddp_params_and_buffers_to_ignore", ())


def is_ignored_by_ddp(param: Tensor) -> bool:
    """Return whether ``_set_params_and_buffers_to_ignore_for_model`` has marked `param`, on whichever module."""
    return getattr(param, "_ddp_ignored", False)


def collect_parameter_ids(module: torch.nn.Module) -> set[int]:
    """Return the ids of all parameters of `module`, several times faster than ``parameters()`` finds them."""
    ids, seen, level = set[int](), {id(module), id(None)}, [module]
    while level:  # the modules at one depth
        ids.update(map(id, [param for each in level for param in each._parameters.values()]))
        children: list[Any] = [child for each in level if each._modules for child in each._modules.values()]
        children_by_id = dict(zip(map(id, children), children, strict=True))
        level = [children_by_id[key] for key in children_by_id.keys() - seen]
        seen.update(children_by_id)
    return ids - {id(None)}


# replicate() --------------------------------------------------------------------------------------------------------

_excluded: WeakKeyDictionary[Any, tuple[list[Tensor], bool]] = WeakKeyDictionary()


def build_replicate_ddps(model: torch.nn.Module) -> None:
    """Build the DDP modules that ``replicate()`` would build in the first forward pass. All ranks must call this."""
    for module, state in _find_replicate_states(model):
        if not state.has_initialized:
            if any(param.is_meta for param in module.parameters()):
                raise PipelineError(
                    "attach: expected parameters with values under replicate(), got meta tensors; attach after "
                    "model.to_empty(...) and the initialization"
                )
            with torch.inference_mode(False):
                state.init(*state._init_args, **state._init_kwargs)
            state.register_comm_hook()
            _refuse_changes(module)


def _refuse_changes(module: torch.nn.Module) -> None:
    """Make the first forward pass raise if a parameter's dtype, device or ``requires_grad`` has changed.

    A lazily built DDP would pick up such a change, but this one is already built.
    """

    def describe() -> dict[str, object]:
        return {name: (param.dtype, param.device, param.requires_grad) for name, param in module.named_parameters()}

    @eager
    def check(*_: object) -> None:
        now = describe()
        if (name := next((name for name in before if now.get(name, before[name]) != before[name]), None)) is not None:
            raise PipelineError(
                f"attach: under replicate(), expected {name!r} to keep its dtype, device and requires_grad "
                f"{before[name]}, got {now[name]}; cast, move and freeze the model before attach, as for DDP"
            )
        hook.remove()

    before, hook = describe(), module.register_forward_pre_hook(check, prepend=True)


def find_replicate_ddps(model: torch.nn.Module) -> list[Any]:
    """Return the DDP modules that ``replicate()`` has built for `model` and its submodules.

    These DDP modules are not part of the model's module tree.
    """
    return [state._ddp for _, state in _find_replicate_states(model) if hasattr(state, "_ddp")]


def is_replicate_ddp(ddp: Any) -> bool:
    """Whether ``replicate()`` has built `ddp`. It wraps a list of the parameters, and is never called."""
    return isinstance(ddp.module, torch.nn.ParameterList)


def find_replicated_module(ddp: Any) -> torch.nn.Module | None:
    """Return the module for which ``replicate()`` built `ddp`, or None.

    This scans the heap, because `ddp` has no reference to that module.
    """
    api = sys.modules.get("torch.distributed._composable.replicate")
    if api is None or not is_replicate_ddp(ddp):
        return None
    states = find_instances(api._ReplicateState, at_least=1)
    return next((state.module for state in states if getattr(state, "_ddp", None) is ddp), None)


def list_replicate_excluded(model: torch.nn.Module, *, only_certain: bool = False) -> list[Tensor]:
    """Return the parameters that ``replicate()`` leaves out of its DDP, such as those of ``ignored_modules``.

    ``replicate()`` discards its arguments in the first forward pass. If this function is first called after that pass,
    layers added in between look excluded too. Set `only_certain` to omit such uncertain results.
    """
    built = [(module, state) for module, state in _find_replicate_states(model) if hasattr(state, "_ddp")]
    for module, state in built:
        if state not in _excluded:  # torch keeps no list, and layers that are added later do not belong on it
            managed = set(map(id, state._ddp.parameters()))
            _excluded[state] = [p for p in module.parameters() if id(p) not in managed], bool(state._init_args)
    entries = [_excluded[state] for _, state in built]
    return [param for params, is_certain in entries if is_certain or not only_certain for param in params]


def pause_replicate_ddps(model: torch.nn.Module) -> ExitStack:
    """Disable gradient synchronization in the ``replicate()`` modules of `model` until the returned stack is closed.

    The effect is that of ``set_requires_gradient_sync(False)``.
    """
    undo = ExitStack()
    for _, state in _find_replicate_states(model):
        undo.callback(setattr, state, "_no_sync", state._no_sync)
        state._no_sync = True
    return undo


def wrap_replicate_forward(ddp: Any, around: Callable[..., Any]) -> ExitStack:
    """Wrap the two methods of `ddp` that ``replicate()`` calls in place of ``forward``, until the result is closed."""
    undo = ExitStack()
    for name in ("_pre_forward", "_post_forward"):
        undo.callback(wrap_method(ddp, name, around))
    return undo


def _find_replicate_states(model: torch.nn.Module) -> list[tuple[torch.nn.Module, Any]]:
    api = sys.modules.get("torch.distributed._composable.replicate")  # not imported unless the program uses it
    return [(each, api.replicate.state(each)) for each in model.modules() if isinstance(each, api.DDP)] if api else []


def get_current_mesh() -> Any:
    """Return the DeviceMesh of this thread's innermost ``with mesh:``, or None."""
    stack = torch.distributed.device_mesh._mesh_resources.mesh_stack
    return stack[-1] if stack else None
