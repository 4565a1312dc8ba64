"""How the API pages read docstrings: doctests as code, maths as MathML, reducers as their users call them."""

import re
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


class Docstrings(griffe.Extension):
    """Prepare what was found in the source, before anything is rendered."""

    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        """Fence doctests, which Markdown takes for quotations, and convert formulas, which it does not know."""
        if obj.docstring:
            text = MATHS.sub(
                lambda found: convert(found[1].strip(), display="block"),
                obj.docstring.value,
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
