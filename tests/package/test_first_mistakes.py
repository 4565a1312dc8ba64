"""Test that errors for common beginner mistakes give a cause and a working fix, and that pipelines may be strings."""

import gc
import inspect
import pickle
import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect import parsing
from ptcollect.foundation.value import canonical
from tests.support.ranks import on_ranks

GRADS = {"w": torch.ones(4, 4)}
INT8 = pc.parse("int8")


def evaluate(code):
    model = nn.Linear(2, 2)
    names = {name: getattr(pc, name) for name in pc.__all__}
    names |= {"torch": torch, "grads": GRADS, "model": model, "optimizer": torch.optim.SGD(model.parameters())}
    return eval(code, names | {"pc": pc, "int8": pc.codecs.int8, "pipeline": INT8, "Half": Half})


def assert_runs(pipeline):
    result = pc.simulate(pipeline, [GRADS, GRADS]).trees[0]
    assert result["w"].shape == GRADS["w"].shape


@pytest.mark.parametrize(
    ("mistake", "fix"),
    [
        ('compress("int8")(grads)', 'chain(compress("int8"), average())'),
        ('chain(bucketize(), compress("int8"))(grads)', 'chain(chain(bucketize(), compress("int8")), average())'),
        ('attach("low_rank(2)", model)', "chain(low_rank(2), average())"),
        ("error_feedback()(grads)", 'chain(error_feedback(), compress("int8"), average())'),
        ("attach(error_feedback(), model)", 'chain(error_feedback(), compress("int8"), average())'),
        (
            'attach("chain(error_feedback(), bucketize())", model)',
            'chain(chain(error_feedback(), bucketize()), compress("int8"), average())',
        ),
        ("attach(int8(), model)", "chain(compress(int8()), average())"),
        ("ring_reduce(grads)", "ring_reduce()"),
        ("scale(grads)", "scale(0.5)"),
        ("compress(grads)", 'chain(compress("bf16"), average())'),
        ("momentum(grads)", "chain(momentum(0.9), average())"),
        ("tiles(grads)", "chain(tiles(), average())"),
        ("chain(grads)", "chain(bucketize(), average())"),
        ("chain([bucketize(), ring_reduce()])", "chain(bucketize(), ring_reduce())"),
        ("attach([bucketize(), ring_reduce()], model)", "chain(bucketize(), ring_reduce())"),
        ("as_ddp_hook((bucketize(), ring_reduce()))", "chain(bucketize(), ring_reduce())"),
        ('chain("dense", scale(2.0))', "parse('dense')"),
        (
            'chain(compress("int8"), error_feedback(), ring_reduce())',
            'chain(error_feedback(), compress("int8"), ring_reduce())',
        ),
        (
            'chain(compress("int8"), ring_reduce(), error_feedback())',
            'chain(error_feedback(), compress("int8"), ring_reduce())',
        ),
        (
            'chain(low_rank(2), bucketize(), compress("int8"), error_feedback(), average())',
            'chain(error_feedback(), low_rank(2), bucketize(), compress("int8"), average())',
        ),
        (
            'chain(compress("bf16"), average(), compress("int8"), error_feedback(), average())',
            'chain(compress("bf16"), average(), error_feedback(), compress("int8"), average())',
        ),
    ],
)
def test_pipeline_suggested_by_the_error_message_runs(mistake, fix):
    with pytest.raises(pc.PipelineError, match=re.escape(fix)) as caught:
        evaluate(mistake)
    assert "for a reducer" not in str(caught.value)
    assert_runs(evaluate(fix))


@pytest.mark.parametrize(
    ("mistake", "error", "fix"),
    [
        ('attach(model, optimizer, "int8")', pc.PipelineError, 'attach("dense", model, optimizer)'),
        ("pipeline(model)", TypeError, "pc.attach(pipeline, model, optimizer)"),
        ("average()(model)", TypeError, "pc.attach(pipeline, model, optimizer)"),
        ("pipeline.update(model, None)", TypeError, "{name: p.grad for name, p in model.named_parameters()}"),
        ("pc.power_sgd", AttributeError, "pc.recipes.power_sgd()"),
        ("pc.int8", AttributeError, "pc.codecs.int8()"),
        ("pc.int8", AttributeError, 'pc.parse("int8")'),
        ("pc.dense", AttributeError, 'pc.parse("dense")'),
        ("pc.torus", AttributeError, "pc.topologies.torus()"),
        ("compress(torch.float16)", TypeError, '"fp16"'),
        ("chain(int8(), ring_reduce())", pc.PipelineError, "compress(int8())"),
        ('compress("topk", ratio=0.1)', TypeError, "compress(codecs.topk(ratio=0.05))"),
        ("bucketize(bucket_size_mb=25)", TypeError, 'bucketize("25MiB")'),
        ("pipeline.init(model.parameters())", TypeError, "dict(model.named_parameters())"),
        ("simulate(pipeline, [model, model])", TypeError, "{name: p.grad for name, p in model.named_parameters()}"),
        ("simulate(pipeline, model)", TypeError, "[dict(model.named_parameters())] * 2"),
        ("simulate(pipeline, iter([grads]))", TypeError, "[dict(model.named_parameters())] * 2"),
        ('chain("topk(0.05)", average())', pc.PipelineError, "compress(parse('topk(0.05)'))"),
        ("chain(Half, average())", pc.PipelineError, "Half()"),
        ('plan(pipeline, grads, world=2, link="1gbit")', TypeError, "Link('1gbit')"),
        ('simulate(pipeline, [grads], link="1gbit")', TypeError, "Link('1gbit')"),
        ('attach(shard("local"), model)', pc.PipelineError, 'chain(shard("local"), ring_reduce(axis="node"))'),
        ("plan(pipeline, grads, world=2, link=None)", TypeError, 'Link("1gbit")'),
        ('compress("topk(0.1)")', ValueError, "parse('topk(0.1)')"),
        ("attach(recipes.diloco, model, optimizer)", pc.PipelineError, "recipes.diloco()"),
        ("simulate(pipeline, grads)", TypeError, "simulate(pipeline, [grads, grads])"),
    ],
)
def test_code_suggested_by_the_error_message_runs(mistake, error, fix):
    with pytest.raises(error, match=re.escape(fix)):
        evaluate(mistake)
    result = evaluate(fix)
    if isinstance(result, pc.Attachment):
        result.remove()


def test_the_first_suggestion_for_a_generator_of_gradients_gives_the_gradients():
    model = nn.Linear(2, 1)
    model(torch.ones(2)).backward()
    with pytest.raises(TypeError, match=r"^expected a torch\.Tensor or a tree of them") as error:
        pc.average()(param.grad for param in model.parameters())
    suggestion = re.search(r"\{.*?\}|dict\(\S*\)", str(error.value))[0]
    assert torch.equal(pc.average()(eval(suggestion, {"model": model}))["weight"], model.weight.grad)


@on_ranks(2)
def test_error_for_a_call_on_one_rank_quotes_the_options_and_suggests_an_extra_call(rank, n):
    # Rank 0 averages its loss for a log, while rank 1 has reached the next step.
    tree, options = (torch.ones(()), {}) if rank == 0 else (GRADS, {"missing": "zeros"})
    message = r"^ranks called with different missing= options: rank 0 has 'error', rank 1 has 'zeros'; .* extra call"
    with pytest.raises(pc.TreeMismatchError, match=message):
        pc.average()(tree, **options)


def test_error_for_a_quoted_call_in_a_pipeline_string_suggests_removing_the_quotes():
    with pytest.raises(ValueError, match="within pipeline text, remove the quotes"):
        pc.parse('chain(compress("int8()"), average())')
    assert_runs(pc.parse("chain(compress(int8()), average())"))


def test_error_for_a_malformed_topology_lists_the_known_names():
    with pytest.raises(ValueError, match=r"unknown topology 'ring\('; expected one of .*'ring'"):
        pc.gossip_avg("ring(")


def test_using_the_handle_as_the_model_raises_a_helpful_error():
    handle = pc.attach("dense", nn.Linear(2, 2))
    with pytest.raises(TypeError, match="returns a handle, not the model"):
        handle(torch.ones(2))
    with pytest.raises(AttributeError, match="returns a handle, not the model"):
        handle.parameters()
    with pytest.raises(AttributeError, match=r"has no attribute 'finnish'$"):
        handle.finnish()
    handle.remove()


def test_error_for_rank_weights_with_push_sum_names_the_stage():
    with pytest.raises(ValueError, match=r"weight=1: push_sum\("):
        pc.simulate(pc.push_sum(), [GRADS, GRADS], weights=[1, 2])


def test_error_for_an_unregistered_dataclass_suggests_registering_it():
    @dataclass
    class Grads:
        w: torch.Tensor

    trees = [Grads(torch.ones(2)), Grads(torch.zeros(2))]
    with pytest.raises(TypeError, match=r"^expected a torch.Tensor .*torch.export.register_dataclass\(Grads\)"):
        pc.simulate("dense", trees)
    torch.export.register_dataclass(Grads)
    assert pc.simulate("dense", trees).trees[0].w.tolist() == [0.5, 0.5]


class Half(pc.Transform):
    async def update(self, inner, tree, state, comm):
        result, rest = await inner.apply({path: x / 2 for path, x in tree.items()}, state["inner"], comm)
        return result, {"inner": rest}


def test_a_transform_without_options_needs_no_dataclass():
    pipeline = pc.chain(Half(), pc.ring_reduce())
    assert repr(pipeline) == "chain(Half(), ring_reduce())"
    assert pc.simulate(pipeline, [torch.ones(1)] * 2).trees[0].item() == 0.5


def test_error_for_a_non_async_update_suggests_async_def():
    class Plain(pc.Transform):
        def update(self, inner, tree, state, context):
            return tree, state

    with pytest.raises(pc.PipelineError, match=r"Plain\(\)\.update .* write `async def update`"):
        pc.simulate(pc.chain(Plain(), pc.average()), [GRADS, GRADS])


class WithoutAsync(pc.Transform):
    def update(self, inner, tree, state, context):
        result, rest = inner.apply(tree, state["inner"], context)
        return result, {"inner": rest}


class WithoutAwait(pc.Transform):
    async def update(self, inner, tree, state, context):
        return inner.apply(tree, state["inner"], context)[0], state


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("kind", [WithoutAsync, WithoutAwait])
def test_error_for_a_missing_await_suggests_adding_it(kind):
    with pytest.raises(pc.PipelineError, match=rf"{kind.__name__}\(\)\.update .* `await inner\.apply`"):
        pc.simulate(pc.chain(kind(), pc.average()), [GRADS, GRADS])
    gc.collect()  # the coroutine warns when it is freed


@pytest.mark.parametrize(
    ("code", "is_told"),
    [
        ("low_rank(2)", True),
        ("codecs.topk(0.1)", True),
        ("chain(bucketize(), compress(codecs.topk(0.1)))", True),
        ("chain(error_feedback(), compress(codecs.topk(0.1)))", False),
        ("bucketize()", False),
    ],
)
def test_error_for_a_lossy_stage_without_a_reducer_suggests_error_feedback(code, is_told):
    with pytest.raises(pc.PipelineError, match="add a reducer") as caught:
        pc.simulate(evaluate(code), [GRADS, GRADS])
    assert ("needs error_feedback() as the first stage" in str(caught.value)) == is_told


@pytest.mark.parametrize("option", [2, ("warmup", "decay")])
def test_missing_reducer_error_works_for_a_transform_with_an_option_named_stages(option):
    @dataclass(frozen=True, repr=False)
    class Staged(pc.Transform):
        stages: object

    with pytest.raises(pc.PipelineError, match=r"add a reducer: chain\(.*, average\(\)\)$"):
        pc.simulate(Staged(option), [GRADS, GRADS])


@pytest.mark.parametrize("file", ["link.json", "LINK.JSON", Path("link.json")])
def test_error_for_a_path_passed_as_link_suggests_link_load(file):
    with pytest.raises(TypeError, match=rf"write link=Link\.load\('{file}'\)"):
        pc.plan(INT8, GRADS, world=2, link=file)


def test_a_recipe_takes_its_reducer_as_text():
    assert pc.recipes.diloco(reducer="ring_reduce()") == pc.recipes.diloco(reducer=pc.ring_reduce())


def test_a_transform_with_options_raises_unless_it_is_a_dataclass():
    class WithField(Half):
        factor: float = 0.5

    class WithInit(Half):
        def __init__(self, factor):
            self.factor = factor

    with pytest.raises(TypeError, match=r"WithField does not take .*@dataclass"):
        WithField(0.25)
    with pytest.raises(pc.PipelineError, match=r"WithInit has options \(factor\).*@dataclass"):
        pc.chain(WithInit(0.25), pc.ring_reduce())


@pytest.mark.parametrize(
    "call",
    [
        "simulate({}, [grads, grads]).bytes",
        'plan({}, grads, world=2, link=Link("1gbit")).bytes',
        "as_ddp_hook({}, model).pipeline",
        'reshard({}, [pipeline.init(grads)] * 2, 1)[0]["step"]',
        'partition({{"*": {}}})',
        "piecewise({{0: {}}})",
        "testing.check_pipeline({}, steps=1)",
    ],
)
def test_pipeline_string_behaves_like_the_parsed_pipeline(call):
    assert evaluate(call.format('"int8"')) == evaluate(call.format("pipeline"))


def test_public_pipeline_parameters_are_annotated_to_accept_str():
    functions = filter(inspect.isfunction, [getattr(pc, name) for name in pc.__all__])
    annotations = [str(inspect.get_annotations(each).get("pipeline", "str")) for each in functions]
    assert all("str" in annotation for annotation in annotations)


@on_ranks(2)
def test_adapters_accept_pipeline_strings(rank: int, n: int):
    model = nn.Linear(1, 2, bias=False)
    nn.init.constant_(model.weight, rank)
    pc.sync_params("dense", model)
    assert model.weight.mean() == 0.5

    inputs = torch.full((1,), float(rank))
    model(inputs).sum().backward()
    state = pc.sync_grads("int8", model, None)
    assert model.weight.grad.mean().item() == pytest.approx(0.5, abs=0.01)
    assert pc.consolidate("int8", state).keys() == pc.consolidate(INT8, state).keys()

    handle = pc.overlap("int8", model)
    assert handle.pipeline == INT8
    handle.remove()

    handle = pc.sync_fsdp("int8", fully_shard(model, mesh=init_device_mesh("cpu", (n,))))
    assert handle.pipeline == INT8
    handle.remove()


def test_a_pipeline_string_is_parsed_only_once(monkeypatch):
    model = nn.Linear(1, 1, bias=False)
    model(torch.ones(1)).backward()
    pc.sync_grads("scale(3.0)", model)
    monkeypatch.setattr(parsing, "parse", None)
    pc.sync_grads("scale(3.0)", model)
    assert model.weight.grad.item() == 9


@pytest.mark.parametrize(
    "mistake",
    [
        'partition({lambda p: p.ndim < 2: "dense", "*": "sqrt8"})',
        'partition([(lambda p: p.ndim < 2, "dense")])',
        'partition(lambda name: "dense")',
        'partition({"*": lambda p: "dense"})',
        'partition({nn.LayerNorm: "dense"})',
        "partition(transforms, labels)",
        "partition(transforms, param_labels=labels)",
    ],
)
def test_error_for_predicates_or_labels_in_partition_suggests_working_rules(mistake):
    model = nn.Linear(2, 2)
    names = {"partition": pc.partition, "nn": nn, "model": model}
    names |= {"transforms": {"exact": "dense", "lossy": "sqrt8"}, "labels": {"weight": "lossy", "bias": "exact"}}
    with pytest.raises((pc.PipelineError, TypeError), match=r"named_parameters\(\)\}\)$") as caught:
        eval(mistake, names)
    fixed = eval(str(caught.value)[str(caught.value).rindex("partition({") :], names)
    assert fixed == pc.partition({"weight": "sqrt8", "bias": "dense"})
    pc.simulate(fixed, [dict(model.named_parameters())] * 2)


def run_advice(message, names):
    """Run the indented lines at the end of `message`."""
    exec(textwrap.dedent(str(message).split("\n", 1)[1]), names)


def test_error_for_attach_as_a_context_manager_suggests_working_code():
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(TypeError, match="not a context manager") as caught, pc.attach("int8", model, optimizer):
        pass
    run_advice(caught.value, {"pc": pc, "pipeline": INT8, "model": model, "optimizer": optimizer})


def test_error_for_a_callable_returning_the_scaler_suggests_passing_the_scaler():
    scaler = torch.amp.GradScaler("cpu")
    with pytest.raises(ValueError, match=r"got a GradScaler; pass the scaler itself: loss_scale=scaler$"):
        pc.simulate(INT8, [GRADS] * 2, loss_scale=lambda: scaler)
    torch.testing.assert_close(pc.simulate(INT8, [GRADS] * 2, loss_scale=scaler).trees[0], GRADS)


@on_ranks(2, text=("dense", "recipes.local_sgd(1)"))
def test_attach_before_ddp_warns_to_wrap_the_model_first(rank, n, text):
    def take_step(model):
        model(torch.tensor([float(rank)])).backward()
        optimizer.step()

    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    handle = pc.attach(text, model, optimizer)
    with pytest.warns(RuntimeWarning, match=r"^attach\(.*DDP averages.*call attach after wrapping") as caught:
        take_step(DistributedDataParallel(model))
    handle.remove()

    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    names = {"pipeline": text, "model": model, "optimizer": optimizer}
    run_advice(caught[0].message, names := names | {"pc": pc, "DistributedDataParallel": DistributedDataParallel})
    take_step(names["ddp"])
    assert model.weight.item() == -0.5
    names["handle"].remove()


def test_source_string_does_not_affect_pipeline_equality_repr_or_pickle():
    typed = pc.attach("int8", nn.Linear(2, 2)).pipeline
    written = pc.parse(repr(typed))
    assert (typed.as_typed, written.as_typed) == ('"int8"', repr(written))
    assert typed == written
    for describe in (repr, str, hash, canonical, pickle.dumps):
        assert describe(typed) == describe(written)


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        ('as_ddp_hook("int8")', '"int8"'),
        ('as_ddp_hook("topk(0.05)")', '"topk(0.05)"'),
        ('as_ddp_hook("recipes.diloco()", model)', '"recipes.diloco()"'),
        ('attach("int8", model, offload=True)', '"int8"'),
        ('attach("dense", model)(grads)', '"dense"'),
        ('[attach("int8", model), attach("int8", model)]', '"int8"'),
        ('overlap("recipes.diloco()", model)', '"recipes.diloco()"'),
        ('sync_params("int8", model)', '"int8"'),
        ('parse("int8")(grads)', '"int8"'),
        ('simulate("int8", [grads], [{"step": 0}])', '"int8"'),
    ],
)
def test_errors_quote_the_original_pipeline_string(mistake, text):
    with pytest.raises((pc.PipelineError, TypeError), match=re.escape(text)) as caught:
        evaluate(mistake)
    assert "bucketize" not in str(caught.value)
