"""Each figure in the README's prose follows from a table or a stored result."""

import re
from pathlib import Path
from statistics import median

import pytest

from benchmarks.harness.hooks import read_results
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
    seconds = read_results("link_speed")["300mbit"]["seconds"]
    ours, stock, alone = (median(seconds[name]) for name in ("sqrt4", "stock_bf16", "one rank"))
    assert ours < min(stock / 2, alone), "the README says that the step takes half the time"
    rivals = f"{stock:.1f} s with torch's bf16 hook and {alone:.1f} s on one rank alone"
    return f'takes {ours:.1f} s with `"sqrt4"`, against {rivals}'


def describe_tiny_model() -> str:
    race = min(read_results("fast_links")["shapes"]["races"], key=lambda race: median(race["ddp"]))
    stock = 1000 * median(race["ddp"])
    costs = [1000 * median(seconds) - stock for name, seconds in race.items() if name != "ddp"]
    link = "[tiny model's step](docs/benchmarks.md#other-models)"
    return f"adds {min(costs):.1f} to {max(costs):.1f} ms to a {link}, which takes {stock:.1f} ms with plain DDP"


def describe_rivals() -> str:
    ours, power_sgd = '`"sqrt8"`', "torch's PowerSGD hook.*"
    rival_seconds = read_cells(BENCHMARKS, "link_speed", f"{power_sgd}|one rank", "200 Mbit/s")
    assert [max(rival_seconds)] < read_cells(BENCHMARKS, "link_speed", ours, "200 Mbit/s")
    our_loss, rival_loss = (read_cells(BENCHMARKS, "finetune", row, "Held-out loss") for row in (ours, power_sgd))
    assert our_loss < rival_loss
    return f"PowerSGD and one rank alone are both faster than {ours}, but PowerSGD ends at a higher loss"


def format_predicted_gain(row: str) -> str:
    return format_gain(read_cells(BENCHMARKS, "predicted_ratios", row, '`"sqrt8"`'))


def describe_a100s() -> str:
    return f"A100s at 25 Gbit/s | {format_predicted_gain('Llama 1B, DDP, A100, 25 Gbit/s')} shorter"


def describe_4090s() -> str:
    return f"4090s at 25 Gbit/s | {format_predicted_gain('Llama 1B, DDP, 4090')} shorter"


def describe_small_model() -> str:
    ratios = read_cells(PREDICTIONS, "readme_chain_small", "ResNet-50, 2 x 4 4090s.*", '`attach("sqrt8")`')
    return f"up to {max(ratios):g} times as long"


def read_chain_steps(column: str) -> list[float]:
    tables = ("readme_chain_llama", "readme_chain_gpt2", "readme_chain_small")
    return [ratio for table in tables for ratio in read_cells(PREDICTIONS, table, ".*", column)]


def describe_worst_case() -> str:
    ring = max(read_cells(PREDICTIONS, "readme_chain_gpt2", "GPT-2, .* H100s", "Hook, ring"))
    assert ring == max(ratio for column in ("Hook", "Hook, ring", "Loop") for ratio in read_chain_steps(column))
    return f"up to {ring:g} times as long"


def describe_missing_shard() -> str:
    flat = max(read_cells(PREDICTIONS, "readme_chain_llama", ".*", "Hook, no `shard()`"))
    return f"{flat:g} times as long"


def describe_direct_call() -> str:
    return f"so it is predicted to be {'slower' if median(read_chain_steps('Loop')) > 1 else 'faster'} than"


def describe_worst_case_of_attach() -> str:
    column = '`"sqrt8"`'
    worst = max(read_cells(BENCHMARKS, "predicted_ratios", "GPT-2, DDP, H100", column))
    assert worst == max(read_cells(BENCHMARKS, "predicted_ratios", ".*", column))
    assert worst >= max(read_cells(PREDICTIONS, "readme_chain_small", ".*", '`attach("sqrt8")`'))
    return f"up to {worst:g} times as long"


SLOWDOWNS = (
    describe_small_model,
    describe_worst_case_of_attach,
    describe_worst_case,
    describe_missing_shard,
    describe_direct_call,
)
CLAIMS = (
    describe_slow_link,
    describe_tiny_model,
    describe_rivals,
    describe_a100s,
    describe_4090s,
    describe_worst_case_of_attach,
)


@pytest.mark.parametrize("describe", CLAIMS)
def test_a_figure_of_the_readme_follows_from_its_table(describe):
    assert describe() in README


@pytest.mark.parametrize("describe", SLOWDOWNS)
def test_a_predicted_slowdown_is_on_the_page_that_the_readme_links(describe):
    assert describe() in BENCHMARKS.read_text(encoding="utf-8")


def test_the_readme_has_no_other_percentage_or_factor():
    rest = README
    for describe in CLAIMS:
        rest = rest.replace(describe(), "", 1)
    assert not re.findall(r"[\d.]+ (?:%|times)", rest)
