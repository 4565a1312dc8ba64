"""The command-line options that select the device and backend for ``doctor`` and ``bench``."""

from __future__ import annotations

from typing import Annotated

import torch
import typer

from ptcollect.measure.devices import select_device

DeviceOption = Annotated[
    str,
    typer.Option(
        "--device",
        parser=str.lower,
        metavar="TYPE",
        help="Device type, such as cpu or cuda. Default: a GPU if every rank has its own.",
    ),
]
BackendOption = Annotated[
    str,
    typer.Option(
        "--backend",
        parser=str.lower,
        metavar="NAME",
        help="Backend for init_process_group. Default: the device's default backend.",
    ),
]


def read_device(name: str, backend: str) -> tuple[torch.device, str]:
    """Select the device, and report a wrong choice as a usage error."""
    try:
        return select_device(name, backend)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
