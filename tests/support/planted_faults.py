"""Mutation testing: injects small faults into the package, one at a time, and reports those that no test detects.

`python tests/support/planted_faults.py --count 100 --seed 0` flips operators, changes constants and drops statements at
random places in a copy. Each fault is run against the doctests of its file, the tests of its folder, and `make test`.
An undetected fault shows a gap in these tests, or a line without effect. The tests must first pass on the unmodified
copy.

`--only codecs stages --tests laws` mutates only some folders and runs only some tests, to measure how effective those
tests are. `--tests=--quick` runs only the tests of `make test`.
"""

from __future__ import annotations

import argparse
import ast
import os
import random
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
ALSO = {
    "adapters": "foundation/state",
    "codecs": "laws/test_conservation.py",
    "foundation": "adapters",
    "engine": "laws adapters",
    "measure": "commands",
    "reducers": "laws",
    "stages": "laws transforms",
    "transforms": "laws/test_conservation.py",
}
"""Folder of the package -> paths under tests/ that cover it, besides the folder of the same name."""
SWAPS: dict[type[ast.AST], str] = {
    ast.Add: "-", ast.Sub: "+", ast.Mult: "/", ast.Div: "*", ast.FloorDiv: "*", ast.Mod: "+",
    ast.Eq: "!=", ast.NotEq: "==", ast.Lt: "<=", ast.LtE: "<", ast.Gt: ">=", ast.GtE: ">",
    ast.Is: "is not", ast.IsNot: "is", ast.In: "not in", ast.NotIn: "in", ast.And: "or", ast.Or: "and",
}  # fmt: skip


def faults(source: str) -> Iterator[tuple[ast.AST, str]]:
    """Yield each AST node of `source` that can be mutated, with replacement code that introduces a fault."""
    tree = ast.parse(source)
    skipped = {id(part) for node in ast.walk(tree) if _is_exempt(node) for part in ast.walk(node)}
    for node in ast.walk(tree):
        if id(node) in skipped:
            continue
        if isinstance(node, ast.BinOp) and type(node.op) in SWAPS:
            yield node, f"({ast.unparse(node.left)}) {SWAPS[type(node.op)]} ({ast.unparse(node.right)})"
        elif isinstance(node, ast.Compare) and len(node.ops) == 1:
            yield node, f"{ast.unparse(node.left)} {SWAPS[type(node.ops[0])]} {ast.unparse(node.comparators[0])}"
        elif isinstance(node, ast.BoolOp):
            yield node, f" {SWAPS[type(node.op)]} ".join(f"({ast.unparse(value)})" for value in node.values)
        elif isinstance(node, ast.Constant) and type(node.value) in (int, float, bool):
            yield node, repr(not node.value if isinstance(node.value, bool) else node.value + 1)
        elif isinstance(node, (ast.Expr, ast.AugAssign)):
            yield node, "pass"


def _is_exempt(node: ast.AST) -> bool:
    """Return whether `node` is exempt from mutation, as docstrings, annotations, imports and messages are."""
    text = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return text or isinstance(node, (ast.Raise, ast.JoinedStr, ast.arg, ast.Import, ast.ImportFrom))


def replace_node(source: str, node: ast.AST, text: str) -> str:
    """Return `source` with the code of `node` replaced by `text`."""
    lines = source.encode().splitlines(keepends=True)  # ast counts columns in bytes
    first, last = node.lineno - 1, node.end_lineno - 1  # type: ignore[attr-defined]
    before, after = lines[first][: node.col_offset], lines[last][node.end_col_offset :]  # type: ignore[attr-defined]
    return b"".join([*lines[:first], before, text.encode(), after, *lines[last + 1 :]]).decode()


def fails(copy: Path, names: str) -> bool:
    """Run the tests or doctests `names` in the checkout `copy`, and return whether any fails or times out."""
    files = [name if name.startswith(("ptcollect/", "--")) else f"tests/{name}" for name in names.split()]
    command = [sys.executable, "-m", "pytest", "-x", "-q", "-p", "no:cacheprovider", *files]
    environment = os.environ | {"PYTHONPATH": str(copy), "PYTHONDONTWRITEBYTECODE": "1"}
    with subprocess.Popen(
        command, cwd=copy, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True
    ) as run:
        try:
            return run.wait(timeout=1200) not in (0, 5)  # 5: the file has no doctest
        except subprocess.TimeoutExpired:
            os.killpg(run.pid, 9)
            return True


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=100, help="how many faults")
    parser.add_argument("--seed", type=int, default=0, help="which ones")
    parser.add_argument("--only", nargs="+", default=[""], help="folders or files of the package that get faults")
    parser.add_argument("--tests", nargs="+", help="paths under tests/ that are asked, and no others")
    options = parser.parse_args()
    package = ROOT / "ptcollect"
    files = {path: path.read_text() for path in sorted(package.rglob("*.py"))}
    chosen = [path for path in files if str(path.relative_to(package)).startswith(tuple(options.only))]
    every = [(path, *fault) for path in chosen for fault in faults(files[path])]
    missed, sound = 0, set()
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder, "copy")
        left_out = shutil.ignore_patterns(".*", "site", "__pycache__", "build")
        shutil.copytree(ROOT, copy, ignore=left_out)
        for number, (path, node, text) in enumerate(random.Random(options.seed).sample(every, options.count), 1):
            target = copy / path.relative_to(ROOT)
            where = path.relative_to(package)
            mirror = where.parts[0] if (ROOT / "tests" / where.parts[0]).is_dir() else ""
            nearby = f"{mirror} {ALSO.get(where.parts[0], '')}".strip()
            tests = {"file": f"ptcollect/{where}", "folder": nearby, "quick": "--quick"}
            if options.tests:
                tests = {"chosen": " ".join(options.tests)}
            for names in set(filter(None, tests.values())) - sound:
                if fails(copy, names):
                    sys.exit(f"these tests fail without any fault: {names}")
                sound.add(names)
            target.write_text(replace_node(files[path], node, text))
            verdict = next((which for which, names in tests.items() if names and fails(copy, names)), "MISSED")
            missed += verdict == "MISSED"
            before = ast.get_source_segment(files[path], node)
            print(f"{number:3} {verdict:6} {where}:{node.lineno}  {before!r} -> {text!r}", flush=True)  # type: ignore[attr-defined]
            target.write_text(files[path])
    print(f"{options.count - missed} of {options.count} faults were caught")


if __name__ == "__main__":
    main()
