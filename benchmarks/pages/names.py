"""How tables and charts name links and contenders."""

from __future__ import annotations

from benchmarks.harness.hooks import TORCH_HOOKS

LINK_TITLES = {
    "loopback": "One host",
    "2500mbit": "2.5 Gbit/s",
    "1gbit": "1 Gbit/s",
    "500mbit": "500 Mbit/s",
    "200mbit": "200 Mbit/s",
}


def name_contender(hook: str) -> str:
    """Return the title of a contender of `finetune` or `link_speed`; a short name is shown as it is typed."""
    return {**TORCH_HOOKS, "diloco_int4": "DiLoCo, int4, every 4"}.get(hook, f'`"{hook}"`')
