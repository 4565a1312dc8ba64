"""`python -m ptcollect`: commands for the shell, listed by ``--help``."""

from __future__ import annotations

import importlib.util
import sys

from ptcollect.launcher.command import run

COMMANDS = ("doctor", "bench", "plan")
"""The commands that need typer, in order of typical use. Command ``x`` is the function ``ptcollect.commands.x.x``."""


def main() -> None:
    """Run the command named in the arguments."""
    if sys.argv[1:2] == ["run"]:
        run()
        return
    if any(importlib.util.find_spec(package) is None for package in ("typer", "rich")):
        raise SystemExit(
            "python -m ptcollect needs the packages typer and rich, except for its command run: pip install typer rich"
        )
    import typer

    app = typer.Typer(
        help="Gradient synchronization for PyTorch: try a job, check a launch, measure it, and compare pipelines.",
        no_args_is_help=True,
        add_completion=False,
        pretty_exceptions_enable=False,
    )
    app.command("run")(run)  # for the list in --help
    for name in COMMANDS:
        app.command(name)(getattr(importlib.import_module(f"ptcollect.commands.{name}"), name))
    app(prog_name="python -m ptcollect")


if __name__ == "__main__":
    main()
