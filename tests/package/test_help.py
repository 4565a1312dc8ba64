"""Test the output of `help`, and that the custom stages in docstring examples pass `check_pipeline`."""

import doctest
import inspect
import pydoc
import re
import typing

import pytest

import ptcollect as pc
from ptcollect import parsing
from ptcollect.reducers.factory import ReducerFactory

REDUCERS = [name for name in pc.__all__ if isinstance(getattr(pc, name), ReducerFactory)]


def show_help(value):
    return pydoc.render_doc(value, renderer=pydoc.plaintext)


@pytest.mark.parametrize("option", pc.RunOptions.__annotations__)
def test_help_documents_every_run_option(option):
    assert re.search(rf"^ \|  +{option}: \w+ \S+", show_help(pc.RunOptions), flags=re.MULTILINE)


@pytest.mark.parametrize("name", REDUCERS)
def test_a_reducer_shows_its_signature_and_docstring(name):
    text = show_help(getattr(pc, name))
    assert re.search(rf"^{name}\([^)]*axis=None\s*\)", text, flags=re.MULTILINE)
    assert inspect.getdoc(getattr(pc, name)).splitlines()[0] in text


@pytest.mark.parametrize(
    ("name", "code"),
    [
        ("reducer", "neighbour_avg()"),
        ("Comm", 'pc.chain(pc.error_feedback(), pc.compress("int8"), gathered_avg())'),
        ("Transform", "pipeline"),
        ("Codec", "pipeline"),
        ("deliver", "sync"),
        ("transform", "sync"),
    ],
)
def test_docstring_examples_of_custom_stages_pass_check_pipeline(name, code):
    names = {"__name__": __name__}
    for example in doctest.DocTestParser().get_examples(inspect.getdoc(getattr(pc, name))):
        exec(example.source, names)
    pc.testing.check_pipeline(eval(code, names))


def test_short_name_literal_type_lists_every_preset():
    fix = "list each short name in ShortName in ptcollect/parsing.py"
    assert set(typing.get_args(parsing.ShortName)) == set(parsing.ALL_SHORT_NAMES), fix


def test_help_of_attach_lists_every_short_name():
    assert {*parsing.ALL_SHORT_NAMES} <= {*re.findall(r'``"(\w+)"``', show_help(pc.attach))}
