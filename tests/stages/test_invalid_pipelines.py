"""Errors raised when a pipeline is built or called wrongly."""

from __future__ import annotations

import re

import pytest
import torch

import ptcollect as pc
from tests.stages.sample_stages import GRADS, RING, SOURCES, lines_of, momentum, quarters
from tests.support.checks import all_of
from tests.support.tables import unchanged

# Errors when a pipeline is built ------------------------------------------------------------------------------------


def extract_suggestion(error: BaseException) -> str:
    """Return the corrected ``chain(...)`` expression that the error message suggests."""
    found = re.search(r"(?:write|keep one:) (chain\(.*\))", str(error))
    assert found, f"no corrected order in {error}"
    return found[1].split(" or chain")[0]


REFUSED = [
    # A transform with no reducer after it.
    (lambda: pc.chain(pc.scale(2.0), pc.bucketize()), ["bucketize()", "no reducer", "scale(2.0)"]),
    (lambda: pc.chain(RING, pc.compress("bf16")), ['compress("bf16")', "no reducer", "ring_reduce()"]),
    (lambda: pc.chain(RING, pc.bucketize(), pc.scale(2.0)), ["bucketize()", "no reducer", "ring_reduce()"]),
    (lambda: pc.chain(pc.bucketize(), pc.compress("bf16"), pc.scale(2.0)), ["bucketize()", "no reducer", "scale(2.0)"]),
    (lambda: pc.chain(RING, pc.bucketize(), pc.compress("bf16")), ["bucketize()", "no reducer", "ring_reduce()"]),
    (lambda: pc.bucketize()(pc.clip_by_value(1.0)), ["bucketize()", "no reducer", "clip_by_value(1.0)"]),
    (lambda: pc.chain(pc.bucketize(), pc.compress("bf16"))(pc.chain()), ["no reducer", "chain()"]),
    # Two codecs for one message.
    (lambda: pc.chain(pc.compress("bf16"), pc.compress("fp16"), RING), ['compress("bf16")', 'compress("fp16")']),
    (
        lambda: pc.chain(pc.compress("bf16"), pc.bucketize(), pc.compress("fp16"), RING),
        ['compress("bf16")', 'compress("fp16")'],
    ),
    (lambda: pc.compress("bf16")(pc.compress("bf16")(RING)), ['compress("bf16")', "overrides it"]),
    # Encoded payloads that the native all-reduce cannot sum.
    (lambda: pc.chain(pc.compress(quarters()), pc.all_reduce()), ["compress(quarters())", "all_reduce()"]),
    (
        lambda: pc.chain(pc.compress(quarters()), pc.bucketize(), pc.all_reduce(op="sum")),
        ["compress(quarters())", 'all_reduce(op="sum")'],
    ),
    # Two plans for one set of buckets.
    (lambda: pc.chain(pc.bucketize(64), pc.bucketize(), RING), ["bucketize()", "bucketize(64)", "overrides it"]),
]


@pytest.mark.parametrize(("build", "parts"), REFUSED, ids=[", ".join(parts) for _, parts in REFUSED])
def test_invalid_chain_raises_at_construction_and_suggests_a_valid_chain(build, parts):
    with pytest.raises(pc.PipelineError, match=all_of(*parts)) as caught:
        build()
    advice = extract_suggestion(caught.value)
    assert isinstance(eval(advice, dict(SOURCES)), pc.Pipeline), f"the advice does not work: {advice}"


@pytest.mark.parametrize(
    ("build", "parts"),
    [
        (lambda: pc.ring_reduce(GRADS), ["ring_reduce", "a tree", "ring_reduce()(grads)"]),
        (lambda: pc.ring_reduce([torch.ones(1)]), ["ring_reduce", "a tree", "ring_reduce()(grads)"]),
        (lambda: pc.all_reduce(torch.ones(1)), ["all_reduce", "a tree", "all_reduce()(grads)"]),
        (lambda: pc.all_to_all_avg(GRADS), ["all_to_all_avg", "a tree", "all_to_all_avg()(grads)"]),
        (lambda: pc.broadcast(root=GRADS), ["broadcast", "a tree", "'root'"]),
        (lambda: pc.bucketize(GRADS), ["bucketize", "a tree", "chain(bucketize(), average())(grads)"]),
        (lambda: pc.bucketize()(GRADS), ["bucketize", "a tree", "chain(bucketize(), average())(grads)"]),
        (lambda: pc.chain(pc.bucketize(), pc.compress("bf16"))(GRADS), ["bucketize()", "a tree", "average()"]),
        (lambda: pc.compress(torch.ones(1)), ["compress", "a tree"]),
        (lambda: pc.chain(RING, GRADS), ["chain", "a tree"]),
        (lambda: pc.scale(GRADS), ["scale", "a tree"]),
        (lambda: pc.clip_by_value(GRADS), ["clip_by_value", "a tree"]),
        (lambda: pc.clip_by_global_norm(GRADS), ["clip_by_global_norm", "a tree"]),
        (lambda: pc.ring_reduce(unchanged), ["ring_reduce", "function unchanged", "stateless(f)"]),
        (lambda: pc.bucketize(unchanged), ["bucketize", "function unchanged", "stateless(f)"]),
        (lambda: pc.bucketize()(unchanged), ["bucketize", "function unchanged", "stateless(f)"]),
        (lambda: pc.chain(RING, unchanged), ["chain", "function unchanged", "stateless(f)"]),
        (lambda: pc.chain(pc.ring_reduce), ["ring_reduce itself", "call it: ring_reduce()"]),
        (lambda: pc.chain(pc.bucketize, RING), ["bucketize itself", "call it: bucketize()"]),
        (lambda: pc.bucketize()(pc.ring_reduce), ["ring_reduce itself", "call it: ring_reduce()"]),
        (lambda: pc.chain("ring"), ["chain", "pipelines and transforms", "str", "'ring'"]),
        (lambda: pc.bucketize()(pc.compress("bf16")), ["bucketize()", "a pipeline to wrap", 'compress("bf16")']),
    ],
)
def test_passing_a_pytree_function_or_factory_as_option_or_stage_raises(build, parts):
    with pytest.raises(pc.PipelineError, match=all_of(*parts)):
        build()


@pytest.mark.parametrize(
    ("build", "kind", "parts"),
    [
        (lambda: pc.compress("int9"), ValueError, ["unknown codec 'int9'", "'bf16'", "'fp16'"]),
        (lambda: pc.compress(3), TypeError, ["compress(codec)", '"bf16"', "got 3"]),
        (lambda: pc.bucketize("25 zebras"), ValueError, ["bucketize(cap)", "'25 zebras'", '"25MiB"']),
        (lambda: pc.bucketize(""), ValueError, ["bucketize(cap)", "''"]),
        (lambda: pc.bucketize(0), ValueError, ["bucketize(cap)", "positive", "0"]),
        (lambda: pc.bucketize(-5), ValueError, ["bucketize(cap)", "positive", "-5"]),
        (lambda: pc.bucketize("0MB"), ValueError, ["bucketize(cap)", "positive", "'0MB'"]),
        (lambda: pc.bucketize(True), ValueError, ["bucketize(cap)", "True"]),
        (lambda: pc.bucketize(order="up"), ValueError, ["order", '"reverse"', '"forward"', "'up'"]),
        (lambda: pc.bucketize("1MB", "forward"), TypeError, ["bucketize", "positional"]),
        (lambda: pc.ring_reduce("avg"), ValueError, ["op", '"mean"', '"sum"', "'avg'"]),
        (lambda: pc.all_reduce(op=None), ValueError, ["op", '"mean"', '"sum"', "None"]),
        (lambda: pc.ring_reduce("sum", "node"), TypeError, ["ring_reduce", "positional"]),
        (lambda: pc.ring_reduce(roof=1), TypeError, ["ring_reduce", "roof"]),
        (lambda: pc.ring_reduce(axis=0), TypeError, ["ring_reduce", "axis", "name of a mesh dim", "0"]),
        (lambda: pc.all_to_all_avg(op="sum"), TypeError, ["all_to_all_avg", "op"]),
        (lambda: pc.broadcast(root=-1), ValueError, ["root", ">= 0", "-1"]),
        (lambda: pc.gather_avg(root=1.0), ValueError, ["root", "int", "1.0"]),
        (lambda: pc.scale(float("nan")), ValueError, ["scale(factor)", "finite", "nan"]),
        (lambda: pc.scale("2"), ValueError, ["scale(factor)", "number", "'2'"]),
        (lambda: pc.clip_by_value(0), ValueError, ["clip_by_value(limit)", "positive", "0"]),
        (lambda: pc.clip_by_global_norm(-1.0), ValueError, ["clip_by_global_norm(max_norm)", "positive", "-1.0"]),
        (lambda: pc.stateless(3), TypeError, ["stateless(function)", "int"]),
        (lambda: pc.stateless(RING), TypeError, ["stateless(function)"]),
    ],
)
def test_invalid_stage_options_raise(build, kind, parts):
    with pytest.raises(kind, match=all_of(*parts)):
        build()


# Errors when a pipeline is called -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("call", "kind", "parts"),
    [
        (lambda: RING(GRADS, group="world"), TypeError, ["group", "ProcessGroup", "DeviceMesh", "str"]),
        (lambda: RING(GRADS, gruop=None), TypeError, ["'gruop'", "group, weight, loss_scale, missing, check, donate"]),
        (lambda: RING(GRADS, missing="zero"), ValueError, ["missing", '"error"', '"zeros"', "'zero'"]),
        (lambda: RING(GRADS, check="never"), ValueError, ["check", '"every_step"', '"first"', '"off"', "'never'"]),
        (lambda: RING(GRADS, donate=1), TypeError, ["donate", "True or False", "1"]),
        (lambda: pc.scale(2.0)({}), ValueError, ["the tree is empty"]),
        (lambda: pc.scale(2.0)({"a": {"b": 1j}}), TypeError, ["'a.b'", "torch.Tensor", "complex", "torch.tensor(x)"]),
        (lambda: pc.scale(2.0)("grads"), TypeError, ["torch.Tensor", "str"]),
        (lambda: pc.scale(2.0)({"e": torch.ones(2).to_sparse()}), TypeError, ["'e'", "sparse", "to_dense"]),
        (lambda: pc.scale(0.5)({"n": torch.ones(2, dtype=torch.int32)}), pc.PipelineError, ["'n'", "int32", "0.5"]),
        (
            lambda: pc.chain(momentum(), RING)(GRADS),
            pc.PipelineError,
            ["keeps state", "momentum", ".init(", ".update("],
        ),
        (
            lambda: pc.simulate(pc.chain(momentum(), RING), [GRADS] * 2, [{"step": 0}] * 2),
            pc.PipelineError,
            ["state does not belong to", "momentum", "pipeline.init(params)"],
        ),
        (
            lambda: pc.simulate(RING, [GRADS] * 2, [{"step": 1}] * 2),
            pc.PipelineError,
            ["state does not belong to", "ring_reduce()", "step"],
        ),
        (lambda: pc.simulate(RING, []), ValueError, ["one tree per rank"]),
        (lambda: pc.simulate(RING, [GRADS], weights=[1, 2]), ValueError, ["1 weights", "got 2"]),
        (lambda: pc.simulate(RING, [GRADS] * 2, [{}]), ValueError, ["2 states", "got 1"]),
        (lambda: pc.simulate(RING, [{}, {}]), ValueError, ["the tree is empty"]),
        (lambda: pc.simulate(pc.broadcast(root=2), [GRADS] * 2), ValueError, ["root=2", "0 to 1"]),
        (lambda: pc.simulate(pc.gather_avg(root=7), [GRADS] * 5), ValueError, ["root=7", "0 to 4"]),
    ],
)
def test_invalid_call_arguments_raise(call, kind, parts):
    with pytest.raises(kind, match=all_of(*parts)):
        call()


def test_simulate_validates_options_before_starting_any_rank():
    with pytest.raises(ValueError, match="weight"):
        pc.simulate(RING, [GRADS] * 2, weights=[1.0, -1.0])  # a coroutine that was never run would warn


def test_stateless_function_that_changes_the_tree_layout_raises_with_its_line():
    def cut(tree):
        return {"w": tree["w"][:1]}

    def widen(tree):
        return {"w": tree["w"].double()}

    def rename(tree):
        return {"v": tree["w"]}

    def drop(tree):
        return None

    for function, parts in (
        (cut, ["'w'", "(2,)", "(1,)"]),
        (widen, ["'w'", "float32", "float64"]),
        (rename, ["'w'", "'v'"]),
        (drop, ["'w'"]),
    ):
        for pipeline in (pc.stateless(function), pc.chain(RING, pc.stateless(function))):
            with pytest.raises(pc.PipelineError, match=all_of(function.__name__, *parts) + f".*{lines_of(function)}"):
                pc.simulate(pipeline, [GRADS] * 2)


@pytest.mark.parametrize("stage", [pc.bucketize(), pc.chain(pc.bucketize(), pc.compress("sqrt8"))], ids=repr)
def test_calling_a_transform_with_options_names_the_missing_reducer(stage):
    for grad in (torch.ones(2), None):
        with pytest.raises(pc.PipelineError, match="has no reducer"):
            stage({"w": grad}, missing="zeros")
    with pytest.raises(TypeError, match="pass missing= to the transform"):
        stage(pc.average(), missing="zeros")
    with pytest.raises(TypeError, match="without a reducer"):
        stage.init({"w": torch.ones(2)})
