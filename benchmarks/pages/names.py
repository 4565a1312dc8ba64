"""Display names of network links and benchmarked methods, for tables and charts."""

from __future__ import annotations

from benchmarks.harness.hooks import RIVALS
from benchmarks.sync.link_speed import ONE_RANK

HEADLINE_CONTENDERS = ("sqrt8", "sqrt5", "stock_bf16", "fp16", "ddp", ONE_RANK)
"""The contenders in the manual's chart."""
LINK_TITLES = {
    "loopback": "One host",
    "2500mbit": "2.5 Gbit/s",
    "1gbit": "1 Gbit/s",
    "500mbit": "500 Mbit/s",
    "300mbit": "300 Mbit/s",
    "200mbit": "200 Mbit/s",
}
FROM_SCRATCH = {
    "chain(bucketize(), ring_reduce())": "uncompressed",
    'parse("sqrt8")': '`"sqrt8"`',
    'parse("int8")': '`"int8"`',
    "power_sgd()": '`"low_rank"`',
    "diloco(10)": '`"recipes.diloco(10)"`',
    "diloco(100)": '`"recipes.diloco(100)"`',
    "sparse_loco(10)": '`"recipes.sparse_loco(10)"`',
}
"""The title of each call of `recipes` that docs/benchmarks.md shows."""


def name_contender(hook: str) -> str:
    """Return the display title of a method in `finetune` or `link_speed`; pipeline names are shown as quoted code."""
    return {**RIVALS, ONE_RANK: ONE_RANK, "diloco_int4": "DiLoCo, int4, every 4"}.get(hook, f'`"{hook}"`')
