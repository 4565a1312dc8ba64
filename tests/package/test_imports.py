"""Every import points down: a module knows its own folder and the layers below, and there are no circles."""

from __future__ import annotations

import ast
import re
from graphlib import TopologicalSorter
from pathlib import Path

import ptcollect as pc

ROOT = Path(pc.__file__).parent
LAYERS = (
    *("errors", "value", "options", "sizes", "compiling", "torch_internals", "profiling", "plotting"),
    *("leaves", "state", "deprecated"),
    *("pending", "kernels", "codecs", "comm", "stages", "topologies", "reducers", "transforms", "parameters"),
    *("recipes", "parsing", "pickling", "step", "planning", "runtime"),
    *("functional", "testing", "adapters", "integrations", "elastic"),
    *("__init__", "measure", "doctor", "commands", "__main__"),
)
"""From the lowest to the highest; docs/design.md has the same list."""
MODULES = {
    ".".join(path.relative_to(ROOT.parent).with_suffix("").parts).removesuffix(".__init__"): path
    for path in ROOT.rglob("*.py")
}


def imports(module: str) -> set[str]:
    """What `module` imports from here, wherever in its text: a function or `if TYPE_CHECKING` hides nothing."""
    nodes = list(ast.walk(ast.parse(MODULES[module].read_text())))
    named = {f"{node.module}.{name.name}" for node in nodes if isinstance(node, ast.ImportFrom) for name in node.names}
    named |= {name.name for node in nodes if isinstance(node, ast.Import) for name in node.names}
    return {name if name in MODULES else name.rpartition(".")[0] for name in named} & MODULES.keys()


def layer(module: str) -> int:
    return LAYERS.index(f"{module}.__init__".split(".")[1])


def test_every_import_points_to_a_lower_layer():
    arrows = {(module, name) for module in MODULES for name in imports(module)}
    assert not sorted((module, name) for module, name in arrows if layer(name) > layer(module))


def test_there_are_no_circles():
    TopologicalSorter({module: imports(module) for module in MODULES}).prepare()  # raises CycleError, with the circle


def test_the_design_page_lists_the_same_layers():
    listed = re.search(r"```text\n(errors.*?)\n```", (ROOT.parent / "docs/design.md").read_text(), flags=re.DOTALL)
    assert listed is not None
    assert tuple(line.split()[0].rstrip("/") for line in listed[1].splitlines()) == LAYERS


def test_only_public_names_are_listed():
    assert set(dir(pc)) == set(pc.__all__)
