"""Data types of a lifecycle test program: the setup of a training run and its sequence of events."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from typing import Any

METHODS = ("gradients", "local_sgd", "diloco", "diloco_skip_nonfinite", "streaming_diloco")
_DDP_WRAPPERS = ("ddp", "ddp_static", "ddp_ignore", "ddp_replicate")
WRAPPERS = ("plain", "list", *_DDP_WRAPPERS, "fsdp", "fsdp_no_root", "fsdp_in_part", "fsdp_replicate")
OPTIMIZERS = ("momentum", "sgd", "adam")
LAYOUTS = ("one", "two", "two_reversed")

SCALE = 0.5
"""Ends the gradient pipeline, so that a pipeline that runs twice gives another result."""
BETA = 0.5
OUTER_LR, OUTER_MOMENTUM = 0.7, 0.9


@dataclass(frozen=True, repr=False)
class Setup:
    """The configuration of a training run: synchronization method, model wrapper, optimizer and related options."""

    method: str
    wrapper: str = "plain"
    every: int = 2
    fragments: int = 2
    replicas: int = 2
    optimizer: str = "momentum"
    layout: str = "one"
    """Two optimizers split the parameters. Reversed ones step in the opposite order of the list given to `attach`."""
    teacher: bool = False
    between_shards: bool = False
    """Whether a gradient pipeline replaces FSDP2's reduce-scatter. Otherwise only HSDP has several shards."""
    has_state: bool = False
    """Whether a gradient pipeline begins with ``momentum(BETA)``, which shows any trace of a discarded gradient."""
    pruned: str = ""
    """When a restart prunes the model: "before_attach" or "after_attach". Empty if the model is not pruned."""
    has_new_layer: bool = False
    is_large: bool = False
    """Whether the mechanisms that start at 8M parameters are on."""
    has_residuals: bool = False
    """Whether a gradient pipeline is int8 with error feedback. The reference does not predict those weights."""

    def __repr__(self) -> str:
        changed = [field.name for field in fields(self) if getattr(self, field.name) != field.default]
        return f"Setup({', '.join(f'{name}={getattr(self, name)!r}' for name in changed)})"

    @property
    def is_ddp(self) -> bool:
        return self.wrapper.startswith("ddp")

    @property
    def is_fsdp(self) -> bool:
        return self.wrapper.startswith("fsdp")

    @property
    def has_all_reduce(self) -> bool:
        """Whether the model wrapper, such as DDP or HSDP, all-reduces gradients when ptcollect is not attached."""
        return self.is_ddp or self.wrapper in ("fsdp_replicate", "fsdp_hybrid", "gpipe_hybrid")

    @property
    def ignored(self) -> list[str]:
        """The names of the parameters that DDP is told to ignore."""
        return ["head.bias"] if self.wrapper == "ddp_ignore" else []

    @property
    def world_size(self) -> int:
        return self.replicas * (
            2 if self.wrapper.startswith(("tensor_parallel", "gpipe", "fsdp_hybrid", "ddp_nodes")) else 1
        )


_SETUP_FIELDS = {field.name for field in fields(Setup)}


class Event:
    """One event in a training run, such as a step, a save or a restart.

    `name` is the name of the method that performs the event. Keyword options that match a field of `Setup` change the
    run's configuration, and all other options are passed to that method.
    """

    def __init__(self, name: str, **options: Any) -> None:
        self.name, self.options = name, options
        self.changes = {key: value for key, value in options.items() if key in _SETUP_FIELDS}
        self.arguments = {key: value for key, value in options.items() if key not in _SETUP_FIELDS}

    def __repr__(self) -> str:
        return f"Event({', '.join([repr(self.name), *(f'{key}={value!r}' for key, value in self.options.items())])})"

    def change_setup(self, setup: Setup) -> Setup:
        return replace(setup, **self.changes) if self.changes else setup


STEP = Event("step")


@dataclass(frozen=True)
class Program:
    """A training setup and its events. The ``repr`` is code that can be pasted into the test's examples."""

    setup: Setup
    events: list[Event]
