"""Start an example on several ranks: `launch(main)` is all that the examples need of this file.

Under torchrun the ranks exist already and `main` runs in this process. Otherwise the ranks are started here, on this
machine. Either way `main` finds a gloo process group.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

import ptcollect as pc


def launch(main: Callable[..., None], *args: Any, ranks: int = 2, timeout: float = 300) -> None:
    """Run ``main(*args)`` on every rank; `ranks` and `timeout` are those of `pc.spmd`, and unused under torchrun."""
    if "RANK" not in os.environ or "WORLD_SIZE" not in os.environ:
        pc.spmd(main, ranks, timeout=timeout)(*args)
        return
    torch.set_num_threads(1)  # ranks share the cores of one machine
    dist.init_process_group("gloo", timeout=timedelta(seconds=60))
    main(*args)
    dist.destroy_process_group()
