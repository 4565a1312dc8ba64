"""Records a whole pipeline call as one ordered custom operator in a graph of `torch.compile` or `make_fx`.

The operator runs the engine, so its results, checks and errors match an eager call. Tensors and numbers are its
arguments. The pipeline, the group and the layout of the arguments stay in a table of this process.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from typing import Any, NoReturn, cast

import optree
import torch
from torch import Tensor

from ptcollect.engine.call.caller import Caller, Outcome
from ptcollect.engine.call.counters import INTEGERS, find_counters
from ptcollect.engine.call.nested_calls import in_stage, refuse_nested_call
from ptcollect.engine.distributed import engine
from ptcollect.engine.distributed.process_groups import axes_of
from ptcollect.engine.functional.captures import end_watch, start_watch
from ptcollect.engine.functional.stale_captures import explain_stale_capture
from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.dtensors import is_dtensor
from ptcollect.foundation.leaves.tree import NAMESPACE, name_leaves
from ptcollect.foundation.options import Options, RunOptions
from ptcollect.foundation.state.checkpoint import has_per_rank_entries
from ptcollect.foundation.state.formats import drop_owner, is_consolidated, make_state
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals import graphs
from ptcollect.foundation.torch_internals.func import in_forward_ad, in_transform
from ptcollect.foundation.torch_internals.layouts import Layout, join_tree, split_tree
from ptcollect.stages.comm.context import position
from ptcollect.stages.pipeline import Pipeline

_OUTSIDE = "make this call outside the graph, for example by compiling without fullgraph=True"
_NUMBERS = (int, float, torch.SymInt, torch.SymFloat)

_calls: dict[str, tuple[list[Callable[[], Any]], Layout]] = {}
"""Key in a graph -> the pipeline and the group, if any, and the layout. An entry ends with either of the two."""
_serials = itertools.count()


@dataclasses.dataclass
class _Refusal:
    """A pytree node that raises `reason` when it is flattened, so that the engine reports the error to all ranks."""

    reason: str


def _raise_refusal(refusal: Any, *_: object) -> NoReturn:
    raise PipelineError(refusal.reason)


optree.register_pytree_node(cast("Any", _Refusal), _raise_refusal, _raise_refusal, namespace=NAMESPACE)


def record(
    pipeline: Pipeline, tree: Any, state: State | None, options: Mapping[str, Any], others: Sequence[object] = ()
) -> tuple[Any, State]:
    """Record a `Pipeline.update` call in the graph that is being traced. `others` are further arguments to check."""
    in_dynamo = torch.compiler.is_dynamo_compiling()
    state = state or {}
    group = options.get("group")
    options = {**options, "group": None, "donate": False}
    if not torch.is_grad_enabled():
        options["differentiable"] = False
    if in_dynamo and callable(options.get("loss_scale")):
        options["loss_scale"] = options["loss_scale"]()
    stages = {name: value for name, value in drop_owner(state).items() if name != "step"}
    has_counters = any(isinstance(leaf, _NUMBERS) for leaf in split_tree(stages, NAMESPACE)[0])
    leaves, layout = split_tree((tree, state, options), NAMESPACE)
    obstacle = _find_obstacle([*leaves, *others], state, options, _takes_parameters(pipeline, id(pipeline)))
    if not (obstacle or in_dynamo):
        obstacle = _find_frozen_value(state, options, has_counters=has_counters)
    # Reading an id makes the compiler guard on it.
    key, owner, obstacle = _register(pipeline, group, layout, obstacle, id(pipeline), id(group))
    if obstacle:  # the operator raises it: the compiler would hide an error raised here, and tell no other rank
        torch.ops.ptcollect.call(key, [], [], obstacle)
        if not in_dynamo:
            raise PipelineError(obstacle)
        return tree, state
    tensors, integers = _pack(leaves)
    counters, *results = torch.ops.ptcollect.call(key, tensors, integers, "")
    if not in_dynamo:
        graphs.keep_with_graph((pipeline, group))
    read_leaf = _unpack(results, counters.tolist() if has_counters else integers)
    tree, after = [join_tree(part, read_leaf, NAMESPACE) for part in layout[2][:2]]
    if "step" not in state:
        return tree, {}
    return tree, make_state(state["step"] + 1, {name: after[name] for name in stages}, owner=owner)


@graphs.run_at_trace_time
def _takes_parameters(pipeline: Pipeline, guarded_id: int) -> bool:
    is_initialized = bool(vars(pipeline))  # `_register` refuses one that the traced code has built
    return is_initialized and pipeline._traits.differentiates_parameters


def _find_obstacle(leaves: list[Any], state: State, options: Mapping[str, Any], takes_parameters: bool) -> str:
    """Return why a call with these arguments cannot be in a graph; empty if it can."""
    differentiable = options.get("differentiable")
    if differentiable or in_transform() or in_forward_ad():
        return (
            "a pipeline call in a compiled graph does not support autograd or vmap; compute the gradient before the "
            "call, or do not compile the call"
        )
    if options.get("missing") == "zeros":
        return (
            'missing="zeros" is not supported in a compiled graph, because the returned leaves would depend on other '
            f"ranks; pass zeros instead of None, or {_OUTSIDE}"
        )
    if isinstance(options.get("loss_scale"), torch.amp.GradScaler):
        return (
            "loss_scale: a compiled graph cannot read a GradScaler; pass its scale as an argument of the traced "
            f"function, or {_OUTSIDE}"
        )
    if is_consolidated(state):
        return (
            "a compiled graph cannot take a checkpoint as the pipeline state; after loading a consolidated "
            "checkpoint, run the first step in eager mode"
        )
    for leaf in leaves:
        if is_dtensor(leaf) or not (isinstance(leaf, (Tensor, *_NUMBERS)) or leaf is options.get("loss_scale")):
            return (
                f"a pipeline call in a compiled graph cannot take a {type(leaf).__name__}; pass plain tensors in "
                f"containers that are registered with optree or torch's pytree, or {_OUTSIDE}"
            )
    tracked = [leaf for leaf in leaves if isinstance(leaf, Tensor) and leaf.requires_grad]
    has_activation = any(not isinstance(leaf, torch.nn.Parameter) for leaf in tracked)
    has_learned_weight = any(leaf is options.get("weight") for leaf in tracked)
    has_history = bool(tracked) if takes_parameters else has_activation or has_learned_weight
    if has_history and differentiable is None:
        return (
            "an input requires grad, but a pipeline call in a compiled graph has no derivative; to log its result, "
            f"detach the input or pass differentiable=False, and otherwise {_OUTSIDE}"
        )
    return ""


def _find_frozen_value(state: State, options: Mapping[str, Any], *, has_counters: bool) -> str:
    """Return an error message if `make_fx` would bake a changing value into the graph; otherwise ""."""
    if callable(options.get("loss_scale")):
        return (
            "make_fx would freeze the result of the function loss_scale as a constant in the graph; pass the scale as "
            "a 0-dim tensor"
        )
    if has_counters:
        return (
            "make_fx would freeze the counters that a stage keeps in the state as constants in the graph; use "
            "torch.compile(fullgraph=True)"
        )
    if isinstance(state.get("step"), _NUMBERS):
        return (
            "make_fx would freeze the step count as a constant in the graph; "
            'pass state | {"step": torch.tensor(state["step"])}'
        )
    return ""


@graphs.run_at_trace_time
def _register(
    pipeline: Pipeline, group: Any, layout: Layout, obstacle: str, *guarded_ids: int
) -> tuple[str, tuple[int, int] | None, str]:
    """Store a traced call's pipeline, group and argument layout in the table that the custom operator reads.

    Returns the table key, the ``(rank, world size)`` that owns the state (None if all ranks share it), and the reason
    why the call cannot be traced ("" if it can).
    """
    _define_operator()
    group = Options.read({"group": graphs.unwrap_group(group)}).group
    objects = [pipeline] if group is None else [pipeline, group]
    # The compiler does not initialize the objects that traced code creates.
    if any(dataclasses.is_dataclass(each) and dataclasses.fields(each) and not vars(each) for each in objects):
        return "", None, "a pipeline or Peers was built inside the compiled function; build it once, outside"
    if pipeline.prefetches:
        obstacle = (
            f"{pipeline!r} communicates in the background between calls, which a compiled graph does not support; use "
            f"delay=0, or {_OUTSIDE}"
        )
    obstacle = obstacle or explain_stale_capture(pipeline)
    state, options = [join_tree(part, lambda _: 0, NAMESPACE) for part in layout[2][1:]]
    if obstacle:  # the operator gets no arguments, and needs to know only whether the ranks compare their calls
        layout = split_tree((None, {}, {"check": options.get("check", "every_step")}), NAMESPACE)[1]
    key, owner = f"{next(_serials)}: {pipeline!r}", None
    _calls[key] = [weakref.ref(each, lambda _: _calls.pop(key, None)) for each in objects], layout
    with suppress(PipelineError):  # the engine raises it again, and tells the other ranks
        if has_per_rank_entries(pipeline.checked_state(state), pipeline._saved_keepers):
            uses_group = pipeline.needs_group or options.get("weight") is not None
            owner = position(axes_of(group) if uses_group else {})
    return key, owner, obstacle


def _pack(leaves: list[Any]) -> tuple[list[Tensor], list[Any]]:
    """Split `leaves` into the tensor arguments and the integer arguments of the custom operator.

    Floats are passed as tensors, because otherwise each new value would trigger a recompilation.
    """
    tensors = [
        leaf.detach() if isinstance(leaf, Tensor) else torch.ones((), dtype=torch.float64, device="cpu") * leaf
        for leaf in leaves
        if not isinstance(leaf, (int, torch.SymInt))
    ]
    return tensors, [leaf for leaf in leaves if isinstance(leaf, (int, torch.SymInt))]


def _unpack(tensors: list[Tensor], integers: list[int]) -> Callable[[str], Any]:
    """Return a function that reads the next leaf of a given kind from the results of `_pack`."""
    tensor, integer = iter(tensors), iter(integers)

    def read_leaf(kind: str) -> Any:
        if kind == "int":
            return next(integer)
        if kind == "tensor":
            return next(tensor)
        return next(tensor).item()  # `_pack` has made a tensor of a float

    return read_leaf


def _run_call(key: str, tensors: list[Tensor], integers: list[int], obstacle: str) -> list[Tensor]:
    """Implement the custom operator: eagerly run the pipeline call that is registered under `key`.

    Returns one tensor with all integer outputs, followed by one output for each of `tensors`.
    """
    if key not in _calls:
        gone = (
            f"the pipeline or group of compiled call {key} no longer exists; build both outside the compiled function "
            "and keep references to them"
        )
        raise PipelineError(obstacle or gone)
    references, layout = _calls[key]
    pipeline = references[0]()
    group = references[1]() if len(references) > 1 else None
    tree, state, options = join_tree(layout, _unpack(tensors, integers), NAMESPACE)
    if any(isinstance(leaf, _NUMBERS) for leaf in optree.tree_leaves(tree, namespace=NAMESPACE)):
        obstacle = f"a pipeline call in a compiled graph cannot return a Python number; pass a tensor, or {_OUTSIDE}"
    tree = _Refusal(obstacle) if obstacle else tree
    # `make_fx` can vary these two only as tensors.
    scale = options.get("loss_scale")
    numbers = {"loss_scale": scale.item()} if isinstance(scale, Tensor) else {}
    step = {"step": int(state["step"])} if "step" in state else {}
    run_options: RunOptions = options | numbers | {"group": group}
    outcome = _run_engine(pipeline, tree, (state | step) or None, run_options)
    # `record` advances the step and names the owner.
    stages = {name: value for name, value in drop_owner(outcome.state).items() if name != "step"}
    outputs: Any = outcome.tree, state | stages, options
    given: Any = _convert_counters(pipeline, tree), state, options
    fit = functools.partial(_fit_result, taken={tensor.untyped_storage().data_ptr() for tensor in tensors})
    try:
        results = optree.tree_map(fit, given, outputs, none_is_leaf=True, namespace=NAMESPACE)
    except ValueError as error:
        raise PipelineError(
            f"{pipeline!r} changed the layout of its state or pytree, which must stay fixed in a compiled graph; run "
            f"this step in eager mode. {error}"
        ) from None
    tensors, integers = _pack(split_tree(results, NAMESPACE)[0])
    return [torch.tensor(integers, dtype=torch.int64, device="cpu"), *tensors]


def _run_engine(pipeline: Pipeline, tree: Any, state: State | None, options: RunOptions) -> Outcome:
    if in_stage.get():
        refuse_nested_call(pipeline)
    runs_user_code = pipeline._traits.calls_user_code and not isinstance(tree, _Refusal)
    may_capture = runs_user_code and "differentiable" not in options
    watch = start_watch(pipeline, tree, state, options.get("params")) if may_capture else None
    with watch or nullcontext():
        outcome = engine.run(
            pipeline,
            tree,
            state,
            options | {"differentiable": False},
            Caller("compiled call", pipeline, has_users_tree=True, has_float_means=True),
        )
    if may_capture and end_watch(pipeline, watch):
        raise PipelineError(
            f"a stage of {pipeline!r} captures a tensor that requires grad, but a pipeline call in a compiled graph "
            "has no derivative; pass that tensor in params, or detach it if it is a constant"
        )
    return outcome


def _convert_counters(pipeline: Pipeline, tree: Any) -> Any:
    """Return `tree` with empty tensors in place of its integer leaves, in the dtypes of their means."""
    if INTEGERS.isdisjoint([x.dtype for x in split_tree(tree, NAMESPACE)[0] if isinstance(x, Tensor)]):
        return tree
    leaves = name_leaves(tree)
    counters = find_counters(pipeline, {path: x for path, x in leaves.items() if isinstance(x, Tensor)})
    leaves |= {path: torch.empty_like(leaves[path], dtype=dtype) for path, dtype in counters.items()}
    return optree.tree_structure(tree, namespace=NAMESPACE).unflatten(leaves.values())


def _fit_result(like: Any, value: Any, taken: set[int]) -> Any:
    """Return `value` with the layout of `like`, in unshared storage, because the compiler reuses output memory."""
    before, after = _describe_leaf(like), _describe_leaf(value)
    if before != after:
        raise ValueError(f"Expected {before}, got {after}.")
    if not isinstance(value, Tensor):
        return value
    storage = value.untyped_storage()
    is_whole = storage.nbytes() == value.nbytes and value.is_contiguous() and value.stride() == like.stride()
    if not is_whole or storage.data_ptr() in taken:
        return torch.empty_like(like).copy_(value)
    taken.add(storage.data_ptr())
    return value


def _describe_leaf(leaf: Any) -> Any:
    """Return the properties of `leaf` that a compiled graph assumes constant, such as shape, dtype and device."""
    if isinstance(leaf, Tensor):
        return tuple(leaf.shape), leaf.dtype, leaf.device
    return type(leaf) if type(leaf) in _NUMBERS else leaf


def _describe_results(key: str, tensors: list[Tensor], integers: list[int], obstacle: str) -> list[Tensor]:
    results = list(map(torch.empty_like, tensors))
    if results and key in _calls:  # the tensors of the tree come first
        references, layout = _calls[key]
        rest = iter(results)
        tree = join_tree(layout[2][0], lambda kind: None if kind == "int" else next(rest), NAMESPACE)
        converted = split_tree(_convert_counters(references[0](), tree), NAMESPACE)[0]
        results[: len(converted)] = converted
    return [torch.empty(len(integers), dtype=torch.int64, device="cpu"), *results]


@functools.cache
def _define_operator() -> object:
    schema = "(str key, Tensor[] tensors, SymInt[] integers, str obstacle) -> Tensor[]"
    return graphs.define_ordered_operator("call", schema, _run_call, _describe_results)
