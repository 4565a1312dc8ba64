"""How the results of `bench` are printed."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from itertools import groupby, permutations
from statistics import median
from typing import Any

from rich.console import Console
from rich.filesize import decimal
from rich.markup import escape
from rich.table import Table

from ptcollect.commands.plan_network import format_plan_command, summarize_network
from ptcollect.commands.quantities import format_number

Candidate = dict[str, Any]
ALL_PAIRS = 12  # with more rank pairs than this, the table shows a summary
LEGEND = (
    "",
    (
        "ratio: time relative to dist.all_reduce in the same repetition; to bf16: relative to a bfloat16 all-reduce, "
        "including its casts"
    ),
    "limit: minimum time to send these bytes on each rank's fastest link, excluding latency; of limit: limit / time",
    (
        "error: relative error of the first call, on gradients of varying scale, with each element normalized as in "
        "AdamW; error feedback sends the residual in later calls"
    ),
)
MARK = "[bold red]FAILED[/bold red]"


def show(measured: Candidate, params: int | None = None) -> None:
    """Print the results of `bench` as tables, and the `plan` command for a model of `params` parameters."""
    console = Console(width=None if sys.stdout.isatty() else 132, highlight=False, emoji=False)
    hosts = len(set(measured["hosts"]))
    console.print(
        f"{measured['world_size']} ranks on {hosts} host{'s' if hosts > 1 else ''} with {measured['cores']} cores, "
        f"torch {measured['torch']}, ptcollect {measured['ptcollect']}, medians of {measured['repeats']} repetitions\n"
        + escape(f"{measured['device']} over {measured['backend']}; codecs use {measured['kernels']}\n")
    )
    console.print(_tabulate_link(measured))
    if measured["collectives"]:
        console.print(_tabulate_collectives(measured["collectives"]))
    if measured["codecs"]:
        console.print(_tabulate_codecs(measured["codecs"]))
    for name, rows in groupby(measured["pipelines"], key=lambda row: str(row["tree"])):
        console.print(_tabulate_pipelines(name, list(rows)))
    for line in LEGEND:
        console.print(f"[dim]{line}[/dim]", soft_wrap=True)
    for name, code in {row["name"]: row["pipeline"] for row in measured["pipelines"]}.items():
        if name != code:
            console.print(f"[dim]{escape(name)} = {escape(code)}[/dim]", soft_wrap=True)
    for row in [*measured["codecs"], *measured["pipelines"]]:
        if row["failed"]:
            what = row.get("name") or f"{row['codec']} {row['operation']}"
            console.print(f"{MARK} {escape(what)}: {escape(row['failed'])}", soft_wrap=True)
    console.print("\nTo predict a training step on this network, set --params and --compute in:")
    for line in (f"  {format_plan_command(measured, params)}", *summarize_network(measured).notes):
        console.print(line, soft_wrap=True)


def _table(title: str, *headings: str) -> Table:
    table = Table(title=escape(title), title_justify="left", box=None, pad_edge=False)
    for index, heading in enumerate(headings):
        table.add_column(heading, justify="left" if index == 0 else "right")
    return table


def _tabulate_link(measured: Candidate) -> Table:
    rates = {"bandwidth": measured["bandwidth"]}
    if measured.get("one_connection"):
        rates = {"one connection": measured["one_connection"], measured["transport"]: measured["bandwidth"]}
    table = _table("link, one message at a time", "from - to", "latency", *rates)
    pairs = [
        (f"{i} - {j}", measured["latency"][i][j], *(each[i][j] for each in rates.values()))
        for i, j in permutations(range(len(measured["latency"])), 2)
    ]
    if len(pairs) > ALL_PAIRS:
        typical = (f"median of {len(pairs)}", *map(median, list(zip(*pairs, strict=True))[1:]))
        pairs.sort(key=lambda pair: pair[-1])
        pairs = [*((f"{ends} (slow)", *rest) for ends, *rest in pairs[:3]), typical, pairs[-1]]
    for ends, latency, *speeds in pairs:
        table.add_row(ends, f"{latency * 1e6:.0f} us", *(f"{x / 1e6:.{0 if x >= 1e8 else 1}f} MB/s" for x in speeds))
    table.add_row("each further message", f"{measured['message_overhead'] * 1e6:.1f} us")
    return table


def _tabulate_collectives(levels: dict[str, dict[str, Any]]) -> Table:
    names = ("all_reduce", "all_to_all", "all_gather")
    table = _table("\ncollectives, all ranks at once: bus bandwidth per rank", "links", "buffer", *names)
    for level, rates in levels.items():
        cells = [f"{format_number(rates[name] / 1e6)} MB/s" for name in names]
        table.add_row(f"{level} nodes", decimal(rates["bytes"]), *cells)
    return table


def _tabulate_codecs(rows: Sequence[Candidate]) -> Table:
    size = rows[0]["bytes"] / 2**20
    title = f"\ncodecs on rank 0, {size:.3g} MiB of float32; copies: time relative to a memory copy"
    table = _table(title, "codec", "wire", "encode", "copies", "min-max", "decode", "copies", "min-max")
    copy, *others = rows
    table.add_row("copy", "100 %", *_format_speed(copy))
    for encode, decode in zip(others[::2], others[1::2], strict=True):
        wire = f"{encode['wire_bytes'] / encode['bytes']:.1%}"
        table.add_row(escape(encode["codec"]), wire, *_format_speed(encode), *_format_speed(decode))
    return table


def _format_speed(row: Candidate) -> tuple[str, str, str]:
    if row["seconds"] is None:
        return MARK, "", ""
    copies = row["copies"]
    return (
        f"{row['gigabytes_per_second']:.1f} GB/s",
        f"{copies['median']:.1f}",
        f"{copies['lowest']:.1f}-{copies['highest']:.1f}",
    )


def _tabulate_pipelines(name: str, rows: Sequence[Candidate]) -> Table:
    size, leaves = rows[0]["bytes"], rows[0]["leaves"]
    title = f"\n{name}: {decimal(size)} of float32 in {leaves} {'leaf' if leaves == 1 else 'leaves'}"
    if bf16 := rows[0]["bf16_seconds"]:
        title += f"; a bf16 all-reduce takes {_ms(bf16['median'])} ms"
    headings = ("pipeline", "time", "min-max", "ratio", "min-max", "to bf16", "sent", "limit", "of limit", "error")
    table = _table(title, *headings)
    for row in rows:
        sent, limit = decimal(max(row["sent_bytes"])), _ms(row["limit_seconds"])
        name = escape(row["name"])
        if row["failed"]:
            table.add_row(name, MARK, "", "", "", "", sent, limit, "", "")
            continue
        seconds, ratio = row["seconds"], row["ratio"]
        table.add_row(
            name,
            f"{_ms(seconds['median'])} ms",
            f"{_ms(seconds['lowest'])}-{_ms(seconds['highest'])}",
            f"{ratio['median']:.2f}",
            f"{ratio['lowest']:.2f}-{ratio['highest']:.2f}",
            "" if row["bf16_ratio"] is None else f"{row['bf16_ratio']['median']:.2f}",
            sent,
            f"{limit} ms",
            f"{row['fraction']:.1%}",
            "" if row["off"] is None else f"{row['off']:.1e}",
        )
    return table


def _ms(seconds: float) -> str:
    milliseconds = seconds * 1e3
    return f"{milliseconds:.0f}" if milliseconds >= 100 else f"{milliseconds:.3g}"
