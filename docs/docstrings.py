"""How the API pages read docstrings: doctests as code, maths as MathML, names as links, reducers as factories."""

import re
from pathlib import Path
from typing import Any

import griffe
from latex2mathml.converter import convert

AXIS = griffe.Parameter(
    "axis",
    annotation="str | None",
    kind=griffe.ParameterKind.keyword_only,
    default="None",
)
DOCTEST = re.compile(r"^( *)>>> .*(?:\n\1(?! *$).*)*", re.MULTILINE)
MATHS = re.compile(r"^\.\. math::(.*(?:\n+ +\S.*)*)", re.MULTILINE)
INLINE_MATHS = re.compile(r":math:`([^`]+)`")
NAME = re.compile(
    rf"{DOCTEST.pattern}|``.+?``|:math:`[^`]+`|(?<!\[)`(?P<name>[\w.]+)`",
    re.MULTILINE,
)
"""A name in single backticks. The other alternatives skip code and formulas."""


def list_entries() -> dict[str, str]:
    """Map the names by which docstrings refer to the entries of the API pages to their identifiers."""
    pages = sorted((Path(__file__).parent / "api").glob("*.md"))
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    identifiers = re.findall(r"^::: (\S+)$", text, flags=re.MULTILINE)
    entries = {}
    # The shortest identifier comes last and wins: `diloco` is the stage, not the recipe.
    for identifier in sorted(identifiers, key=lambda each: -each.count(".")):
        _, package, *_ = parts = identifier.split(".")
        if len(parts) == 2 or package.islower():  # not a method
            entries[parts[-1]] = identifier
        entries[f"{package}.{parts[-1]}"] = identifier
    return entries


ENTRIES = list_entries()


def find_target(name: str, obj: griffe.Object) -> str | None:
    """Return the identifier of what `name` refers to in the docstring of `obj`; None for an argument or for itself."""
    arguments = obj.parameters if obj.is_function else ()
    if name == obj.name or name in arguments:
        return None
    owner = obj if obj.is_class else obj.parent
    if owner is not None and owner.is_class and name in owner.members:
        member = owner.members[name]
        return member.path if not member.is_alias and member.docstring else None
    name = re.sub(r"^(pc|ptcollect)\.", "", name)
    head, _, attribute = name.rpartition(".")
    if name not in ENTRIES and head in ENTRIES:
        return f"{ENTRIES[head]}.{attribute}"
    return ENTRIES.get(name)


def link_names(text: str, obj: griffe.Object) -> str:
    """Turn the names in `text`, the docstring of `obj`, into links. A member that no page shows stays plain."""

    def link(found: re.Match[str]) -> str:
        target = found["name"] and find_target(found["name"], obj)
        if not target:
            return found[0]
        return f'<autoref identifier="{target}" optional>{found[0]}</autoref>'

    return NAME.sub(link, text)


class Docstrings(griffe.Extension):
    """Prepare what was found in the source, before anything is rendered."""

    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        """Link names, convert formulas, and fence doctests, which Markdown takes for quotations."""
        if obj.docstring:
            text = MATHS.sub(
                lambda found: convert(found[1].strip(), display="block"),
                link_names(obj.docstring.value, obj),
            )
            # Without the span, Markdown ends the paragraph where <math> starts a line.
            text = INLINE_MATHS.sub(
                lambda found: f"<span>{convert(found[1])}</span>", text
            )
            obj.docstring.value = DOCTEST.sub(r"\1```pycon\n\g<0>\n\1```", text)

    def on_function(self, *, func: griffe.Function, **_: Any) -> None:
        """`@reducer` turns ``async def f(x, comm, *, op)`` into a factory ``f(*, op, axis=None)``: show that one."""
        if any(
            decorator.callable_path.rpartition(".")[2] == "reducer"
            for decorator in func.decorators
        ):
            func.parameters = griffe.Parameters(*list(func.parameters)[2:], AXIS)
            func.returns = "Pipeline"
            func.labels.discard("async")
