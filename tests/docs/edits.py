"""Build variants of the training programs in the README and the quickstart."""

import re
import textwrap


def add_before_loop(program: str, lines: str) -> str:
    """Insert `lines` before the training loop, at its indentation."""
    (loop,) = re.finditer(r"^( *)for step in ", program, re.MULTILINE)
    return program[: loop.start()] + textwrap.indent(lines, loop[1]) + program[loop.start() :]


def replace_call(program: str, setup: str) -> str:
    """Return `program` with its explicit gradient synchronization replaced by `setup` code before the training loop.

    The removed code is the four lines between ``backward()`` and ``optimizer.step()``.
    """
    (call,) = re.findall(r"backward\(\)\n((?:.*\n){4}) *optimizer\.step", program)
    return add_before_loop(program.replace(call, ""), setup)
