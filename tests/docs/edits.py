"""The edits that the README and the quickstart ask the reader to make to train.py."""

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


def paste_in_order(program: str, *snippets: str) -> str:
    """Add each snippet before the loop. One that registers a hook also replaces the explicit synchronization."""
    for snippet in snippets:
        paste = replace_call if "register_comm_hook" in snippet else add_before_loop
        program = paste(program, snippet)
    return program
