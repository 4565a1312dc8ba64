"""Each figure in the README's prose follows from a generated table."""

import re
from pathlib import Path
from statistics import median

import pytest

from tests.support.pages import DOCS, ROOT

README = (ROOT / "README.md").read_text(encoding="utf-8")
BENCHMARKS = DOCS / "benchmarks.md"
PREDICTIONS = ROOT / "benchmarks" / "results" / "predictions.md"


def read_cells(page: Path, table: str, rows: str, column: str) -> list[float]:
    """Return the figures of `column` in the rows whose titles match the pattern `rows`, except those in parentheses."""
    text = page.read_text(encoding="utf-8")
    lines = re.search(rf"<!-- table: {table} -->(.*?)<!-- end -->", text, re.DOTALL)[1].strip().splitlines()
    header, _, *body = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines if "|" in line)
    cells = [row[header.index(column)] for row in body if re.fullmatch(rows, row[0])]
    assert cells, f"no row of {table} matches {rows}"
    return [float(figure) for cell in cells for figure in cell.partition("(")[0].split("/") if figure]


def format_percent(changes: list[float]) -> str:
    """Return the range of `changes` as the README writes it, such as "13 to 18 %"."""
    low, high = round(100 * min(changes)), round(100 * max(changes))
    assert low > 0, "the README has the direction wrong"
    return f"{low} %" if low == high else f"{low} to {high} %"


def format_gain(ratios: list[float]) -> str:
    return format_percent([1 - ratio for ratio in ratios])


def describe_slow_link() -> str:
    (ours,) = read_cells(BENCHMARKS, "link_speed", '`"sqrt8"`', "200 Mbit/s")
    (stock,) = read_cells(BENCHMARKS, "link_speed", "torch's bf16 hook", "200 Mbit/s")
    return f"is {format_gain([ours / stock])} shorter than with torch's bf16 hook"


def describe_tiny_model() -> str:
    columns = [f'{model}, `"{name}"`' for model in ("DDP", "Plain module") for name in ("dense", "sqrt8")]
    ratios = [ratio for column in columns for ratio in read_cells(BENCHMARKS, "shapes", "10,000 parameters", column)]
    return f"takes {round(min(ratios), 1):g} to {round(max(ratios), 1):g} times as long as plain DDP's"


def describe_a100s() -> str:
    eight, four = (
        format_gain(read_cells(DOCS / "predictions.md", "predicted_ratios", "Llama .*, A100, 25 Gbit/s", column))
        for column in ('`"sqrt8"`', '`"sqrt4"`')
    )
    return f'{eight} shorter than torch\'s in bf16 with `"sqrt8"`, and {four} with `"sqrt4"`'


def read_chain_steps(column: str) -> list[float]:
    tables = ("readme_chain_llama", "readme_chain_gpt2", "readme_chain_small")
    return [ratio for table in tables for ratio in read_cells(PREDICTIONS, table, ".*", column)]


def describe_worst_cases() -> str:
    ring = max(read_cells(PREDICTIONS, "readme_chain_gpt2", "GPT-2, .* H100s", "Hook, ring"))
    assert ring == max(ratio for column in ("Hook", "Hook, ring", "Loop") for ratio in read_chain_steps(column))
    flat = max(read_cells(PREDICTIONS, "readme_chain_llama", ".*", "Hook, no `shard()`"))
    return f"{ring:g} times as long (GPT-2, ring, H100s), or {flat:g} times without `shard()`"


def describe_direct_call() -> str:
    return f"is usually predicted to be {'slower' if median(read_chain_steps('Loop')) > 1 else 'faster'} than"


CLAIMS = (describe_slow_link, describe_tiny_model, describe_a100s, describe_worst_cases, describe_direct_call)


@pytest.mark.parametrize("describe", CLAIMS)
def test_a_figure_of_the_readme_follows_from_its_table(describe):
    assert describe() in README


def test_the_readme_has_no_other_percentage_or_factor():
    rest = README
    for describe in CLAIMS:
        rest = rest.replace(describe(), "", 1)
    assert not re.findall(r"[\d.]+ (?:%|times)", rest)
