"""Pipelines in Lightning, the Hugging Face Trainer and accelerate.

Each module is imported on first use, with its framework.

>>> import ptcollect as pc
>>> pc.integrations.FRAMEWORKS
('accelerate', 'lightning', 'transformers')
"""

from __future__ import annotations

import importlib
from types import ModuleType

FRAMEWORKS = ("accelerate", "lightning", "transformers")


def __getattr__(name: str) -> ModuleType:
    if name in FRAMEWORKS:
        return importlib.import_module(f"{__name__}.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
