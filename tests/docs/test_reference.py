"""Tests that the API reference renders cross-references as links, and lists the user-facing `Attachment` methods."""

import inspect
import re
import runpy

import griffe
import pytest

import ptcollect as pc
from tests.support.pages import DOCS, ROOT

EXTENSION = runpy.run_path(str(DOCS / "docstrings.py"))


@pytest.fixture(scope="module")
def package():
    return griffe.load("ptcollect", search_paths=[ROOT], extensions=griffe.load_extensions(EXTENSION["Docstrings"]))


def list_links(obj):
    return set(re.findall(r'<autoref identifier="ptcollect\.([\w.]+)"', obj.docstring.value))


def test_every_see_also_is_a_link(package):
    for identifier in set(EXTENSION["ENTRIES"].values()):
        obj = package[identifier.removeprefix("ptcollect.")]
        text = obj.docstring.value if obj.docstring else ""
        assert not re.findall(r"\b[Ss]ee\s+`[\w.]+`", text), identifier


def test_api_names_in_docstrings_become_links_but_argument_names_do_not(package):
    assert {"RunOptions", "Attachment.finish", "sync_fsdp"} <= list_links(package["attach"])
    assert "adapters.attachment.Attachment.finish" in list_links(package["Attachment.averaged"])
    assert "diloco" in list_links(package["Pipeline.init"])
    assert EXTENSION["link_names"]("`chain`, ``chain``, `trees`\n>>> `chain`", package["simulate"]) == (
        '<autoref identifier="ptcollect.chain" optional>`chain`</autoref>, ``chain``, `trees`\n>>> `chain`'
    )
    assert EXTENSION["find_target"]("scale", package["Comm.encode"]) is None


def test_the_reference_lists_all_user_facing_attachment_methods():
    page = (DOCS / "api" / "training.md").read_text(encoding="utf-8")
    shown = re.search(r"::: ptcollect\.Attachment\n.*\n +members: \[(.*)\]", page)[1].split(", ")
    public = {name: member for name, member in vars(pc.Attachment).items() if not name.startswith(("_", "join_"))}
    assert set(shown) == {name for name, each in public.items() if "for integrations" not in inspect.getdoc(each)}
