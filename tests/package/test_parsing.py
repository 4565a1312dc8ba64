"""Test that `parse` inverts `repr`, and that it calls only the library's factory functions."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

import pytest
from hydra.errors import InstantiationException
from hydra.utils import instantiate
from hypothesis import example, given, settings
from hypothesis import strategies as st

import ptcollect as pc
from ptcollect.foundation.value import Value
from ptcollect.parsing import FACTORIES, SHORT_NAMES
from tests.support.tables import PIPELINES

seeded = settings(derandomize=True, database=None, deadline=None, max_examples=150)


def test_every_built_in_stage_is_parsed_back_from_its_repr():
    pipelines = [row.pipeline for row in PIPELINES if "stateless(" not in row.id and "linear(" not in row.id]
    pipelines += [getattr(pc.recipes, name)() for name in pc.recipes.__all__]
    values = [*pipelines, *(stage for pipeline in pipelines for stage in pipeline.all_stages())]
    values += [make() for make in (*pc.Codec.known.values(), *pc.topologies.Topology.known.values())]
    values += [pc.push_sum({0: [1], 1: [0]}), pc.topologies.graph([(0, 1)]), pc.topologies.matrix([[0.5, 0.5]] * 2)]
    values += [pc.post_local_sgd(3, every=2), pc.sgd(momentum=0.5), pc.chain(), pc.compress("bf16")(pc.ring_reduce())]
    assert [pc.parse(repr(value)) for value in values] == values


def test_every_public_factory_can_be_parsed():
    folders = tuple(f"ptcollect.{name}." for name in ("reducers", "transforms", "stages", "parameters"))
    public = {name: getattr(pc, name) for name in pc.__all__ if not inspect.isclass(getattr(pc, name))}
    factories = {name for name, value in public.items() if getattr(value, "__module__", "").startswith(folders)}
    assert factories - {"deliver", "reducer", "stateless", "linear", "transform"} == FACTORIES[""].keys()
    assert all(f"``{name}``" in pc.parse.__doc__ for name in SHORT_NAMES)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("topk(1/64)", pc.codecs.topk(0.015625)),
        ("bucketize(4 * 1_024)", pc.bucketize(4096)),
        ("diloco(5)", pc.diloco(5)),
        ("ptcollect.recipes.diloco(5)", pc.recipes.diloco(5)),
        (
            "\ufeff  chain(\r\n  scale(-1/2),  # halve\r\n  ring_reduce(),\r\n)\n",
            pc.chain(pc.scale(-0.5), pc.ring_reduce()),
        ),
    ],
)
def test_parse_accepts_arithmetic_prefixes_comments_and_whitespace(text, value):
    assert pc.parse(text) == value


REJECTED = {
    "draw_topology('ring', 2, 'ring.svg')": "not a public name of a stage",
    "ring_reduce()({})": "only a transform can be applied",
    "ring_reduse()": "did you mean ring_reduce",
    "stateless(f)": "takes a function",
    "scale(1/0)": "division by zero",
    "scale('a' * 3)": "expected a number in arithmetic",
    "scale(9**9)": "not a call, a public name or a literal",
    "diloco(every=1, every=2)": "'every' is given twice",
    "piecewise({0: ring_reduce(), 0: all_reduce()})": "0 is given twice",
    "graph([(0, 1_000_000)])": "cannot connect ranks 0 to 1000000",
    "3": "expected a call such as",
    "": "not a Python expression",
    "chain(" * 40 + ")" * 40: "at most 32 levels",
    "-" * 19_000 + "1": "at most 32 levels",
    "1*" * 9_000 + "1": "at most 32 levels",
    " " * 20_001: "at most 20,000 characters",
}


@pytest.mark.parametrize("text", REJECTED, ids=lambda text: text[:20])
def test_invalid_text_is_rejected_with_the_reason(text):
    with pytest.raises(ValueError, match=REJECTED[text]):
        pc.parse(text)


def write_calls(arguments):
    names = st.sampled_from([namespace + name for namespace, known in FACTORIES.items() for name in known])
    return st.builds(lambda name, given: f"{name}({', '.join(given)})", names, st.lists(arguments, max_size=2))


LITERALS = st.sampled_from(["0", "2", "-1", "1/3", "inf", "None", '"int8"', '"ring"', "()", "{}", "[(0, 1)]"])


@seeded
@given(write_calls(st.recursive(LITERALS, write_calls, max_leaves=3)))
@example("topologies.by_name(0)")
@example("codecs.by_name(codecs.int8())")
def test_random_factory_call_round_trips_or_raises_value_error(text):
    try:
        value = pc.parse(text)
    except ValueError:
        return
    assert isinstance(value, Value)
    assert pc.parse(repr(value)) == value


@seeded
@given(st.text(min_size=1))
def test_any_string_option_round_trips(name):
    pipeline = pc.partition({name: pc.ring_reduce(axis=name)})
    assert pc.parse(repr(pipeline)) == pipeline


def target(name, *arguments):
    return {"_target_": f"ptcollect.{name}", "_args_": list(arguments)}


@pytest.mark.parametrize(
    ("config", "value"),
    [
        (target("chain", target("bucketize"), target("ring_reduce")), pc.chain(pc.bucketize(), pc.ring_reduce())),
        (target("partition", {"*": target("recipes.demo")}), pc.partition({"*": pc.recipes.demo()})),
        (target("compress", target("parse", "topk(chunk=8)")), pc.compress(pc.codecs.topk(chunk=8))),
        (target("gossip_avg", target("topologies.ring")), pc.gossip_avg("ring")),
    ],
)
def test_hydra_instantiation_requires_convert_all_and_the_error_says_so(config, value):
    with pytest.raises(InstantiationException, match="_convert_: all"):
        instantiate(config)
    assert instantiate(config | {"_convert_": "all"}) == value
    assert instantiate({"_target_": "ptcollect.parse", "text": repr(value)}) == value


def test_every_classvar_annotation_has_a_type_argument():
    """Check that the package has no bare ``ClassVar`` annotation.

    Hydra calls ``get_type_hints``, which rejects such an annotation on Python 3.10.
    """
    sources = Path(pc.__file__).parent.rglob("*.py")
    assert not [path.name for path in sources if re.search(r": ClassVar(?!\[)", path.read_text(encoding="utf-8"))]


@pytest.mark.parametrize("name", ["SQRT8", "Bf16", "Low_Rank", " DENSE\n"])
def test_short_names_are_case_insensitive(name):
    assert pc.parse(name) == pc.parse(name.lower())


def test_codec_names_are_case_insensitive():
    assert pc.compress("BF16") == pc.compress(pc.codecs.bf16())
