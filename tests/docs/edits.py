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


def use_direct_call(quickstart: str, setup: str, loop: str) -> str:
    """Return the quickstart's program without DDP and `attach`, with the README's seeds, pipeline and direct call."""
    (pipeline,) = re.findall(r"^pipeline = .*\n", setup, re.MULTILINE)
    first_seed, second_seed = re.findall(r"^torch\.manual_seed.*\n", setup, re.MULTILINE)
    (call,) = re.findall(r"backward\(\)\n(.*?) *optimizer\.step", loop, re.DOTALL)
    edits = {
        r"torch\.manual_seed.*\n": first_seed,
        r".*DistributedDataParallel.*\n": "",
        r"handle = .*\n": pipeline + second_seed,
        r"\(loss / micro_batches\)\.backward\(\)": "return loss",
        r"with handle\.no_sync.*\n(.*\n){3}": "run_micro_batch().backward()\n" + call,
    }
    for pattern, replacement in edits.items():
        quickstart, count = re.subn(pattern, replacement, quickstart)
        assert count == 1, pattern
    return quickstart
