"""Run a benchmark by name: `python -m benchmarks NAME [OPTIONS]`.

Every module of this package that defines `main()` without arguments is a benchmark, named after its file.
"""

from __future__ import annotations

import ast
import importlib
import re
import sys
from pathlib import Path

from benchmarks import ROOT


def find_benchmarks(package: Path = ROOT / "benchmarks") -> dict[str, Path]:
    """Map each benchmark's name to its file, without importing it: some need optional packages."""
    paths: dict[str, Path] = {}
    for path in sorted(package.rglob("[!_]*.py")):
        if re.search(r"^def main\(\)", path.read_text("utf-8"), re.MULTILINE):
            if path.stem in paths:
                raise ValueError(f"{paths[path.stem]} and {path} are both named {path.stem}; rename one")
            paths[path.stem] = path
    return paths


def format_usage(paths: dict[str, Path]) -> str:
    """List the benchmarks with the first line of their docstrings."""
    lines = ["usage: python -m benchmarks NAME [--help] [OPTIONS]", ""]
    for name, path in paths.items():
        docstring = ast.get_docstring(ast.parse(path.read_text("utf-8"))) or ""
        lines.append(f"  {name:18}" + docstring.partition("\n")[0])
    return "\n".join(lines)


def main() -> None:
    """Pass the rest of the command line to the named benchmark."""
    paths = find_benchmarks()
    name, *options = sys.argv[1:] or ["--help"]
    if name in ("-h", "--help"):
        print(format_usage(paths))
        return
    if name not in paths:
        sys.exit(f"no benchmark is named {name!r}\n{format_usage(paths)}")
    sys.argv = [f"python -m benchmarks {name}", *options]
    module = ".".join(paths[name].relative_to(ROOT).with_suffix("").parts)
    sys.exit(importlib.import_module(module).main())


if __name__ == "__main__":
    main()
