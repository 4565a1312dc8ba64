"""Run the faulty DDP hooks and collectives of hook_mistakes.md, and their corrected versions, on real ranks."""

from __future__ import annotations

import functools
import re
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import pytest

from tests.support.forked_ranks import GROUP_TIMEOUT, Case, Outcome, run
from tests.support.platforms import needs_linux

PAGE = Path(__file__).with_name("hook_mistakes.md")
HOOKS = (1, 2, 3, 4, 5)  # sections whose corrected code registers a hook; the other sections average `gradients`


@dataclass(frozen=True)
class Section:
    """The title and code blocks of one section of hook_mistakes.md."""

    title: str
    wrong: list[str]
    """The faulty snippets (blocks marked py)."""
    outcomes: list[str]
    """The documented outputs of the faulty snippets (blocks marked text)."""
    right: list[str]
    """The corrected snippets (blocks marked python)."""


@functools.cache
def sections() -> list[Section]:
    parts = re.split(r"^## (.*)\n", PAGE.read_text(encoding="utf-8"), flags=re.MULTILINE)[1:]
    return [
        Section(title, *(find_blocks(kind, body) for kind in ("py", "text", "python"))) for title, body in pairs(parts)
    ]


def pairs(parts: list[str]) -> list[tuple[str, str]]:
    return list(zip(parts[::2], parts[1::2], strict=True))


def find_blocks(kind: str, body: str) -> list[str]:
    return re.findall(rf"^```{kind}\n(.*?)^```$", body, flags=re.MULTILINE | re.DOTALL)


def get_section(number: int) -> Section:
    section = sections()[number]
    assert section.title.startswith(f"{number}. ")
    return section


def read_setup() -> str:
    """Return the setup code from the page's first section."""
    return "\n".join(sections()[0].right)


def cases() -> dict[str, Case]:
    wrong = {n: get_section(n).wrong for n in range(1, 10)}
    counting = wrong[5][0]
    assert counting.count("find_unused_parameters=True") == 1
    codes = {
        "1": Case(wrong[1][0], steps=2),
        "2, a tensor": Case(wrong[2][0], steps=2),
        "2, nothing": Case(wrong[2][1], steps=1),
        "2, annotated": Case(wrong[2][0].replace("bucket):", "bucket) -> torch.Tensor:"), steps=1),
        "3": Case(wrong[3][0], steps=1),
        "3, by keyword": Case(wrong[3][0].replace("comm_hook(hook)", "comm_hook(hook=hook)"), steps=1),
        "4": Case(wrong[4][0], steps=1),
        "5": Case(counting, steps=2),
        "5, reset": Case(
            counting.replace(
                "    return future", "        state.update(seen=0, waiting=[])\n    return future"
            ).replace("find_unused_parameters=True", ""),
            steps=2,
        ),
        "6": Case(wrong[6][0]),
        "6, one gradient": Case("gradients = gradients[:1]\n" + wrong[6][0]),
        "7": Case(wrong[7][0]),
        "7, ones": Case("gradients = [torch.ones(8) for _ in range(4)]\n" + wrong[7][0]),
        "8": Case(wrong[8][0]),
        "8, three ranks": Case(wrong[8][0], ranks=3),
        "9": Case(wrong[9][0]),
        "9, a receive outstanding": Case(BARRIER_FIRST),
    }
    for n in range(1, 10):
        right = "\n".join(get_section(n).right)
        codes[f"{n}, right"] = Case(right, steps=3 if n in HOOKS else 0)
    codes["8, right on three ranks"] = Case(get_section(8).right[0], ranks=3)
    return {name: Case(read_setup() + "\n" + case.code, case.ranks, case.steps) for name, case in codes.items()}


BARRIER_FIRST = """
buffer = torch.zeros(8)
work = dist.irecv(buffer, 1) if dist.get_rank() == 0 else None
dist.barrier()
averaged = [buffer.clone()]
dist.barrier()
if work is None:
    dist.send(torch.ones(8), 0)
else:
    work.wait()
averaged.append(buffer)
"""


@pytest.fixture(scope="module")
def outcomes() -> dict[str, Outcome]:
    return run(cases(), bound=100)


def format_outcome(outcome: Outcome) -> list[str]:
    """Format the ranks' results as lines in the style of the page's output blocks."""
    output = []
    for label, ranks in outcome.items():
        same = len(set(ranks)) == 1
        for source, result in (
            [("every rank", ranks[0])] if same else [(f"rank {r}", result) for r, result in enumerate(ranks)]
        ):
            output.append(f"{label}, {source}: {result}" if label else f"{source}: {result}")
    return output


def matches(shown: str, got: str) -> bool:
    """Return whether the output `got` matches the documented output `shown`, where ``...`` stands for any text."""
    return re.fullmatch(re.escape(shown).replace(r"\.\.\.", ".*"), got, flags=re.DOTALL) is not None


@needs_linux("the page quotes the errors of gloo's TCP transport")
@pytest.mark.parametrize(
    ("name", "number", "block"),
    [
        ("1", 1, 0),
        ("2, a tensor", 2, 0),
        ("2, nothing", 2, 1),
        ("3", 3, 0),
        ("4", 4, 0),
        ("5", 5, 0),
        ("6", 6, 0),
        ("7, ones", 7, 0),
        ("8", 8, 0),
    ],
)
def test_a_faulty_snippet_gives_the_documented_output(outcomes, name: str, number: int, block: int):
    shown, got = get_section(number).outcomes[block], "\n".join(format_outcome(outcomes[name]))
    assert matches(shown.rstrip("\n"), got), f"the page shows\n{shown}\nand this happened\n{got}"


@pytest.mark.parametrize(("name", "number", "block"), [("8, three ranks", 8, 1), ("9", 9, 0)])
def test_a_deadlocking_snippet_raises_at_the_timeout(outcomes, name: str, number: int, block: int):
    (ranks,) = outcomes[name].values()
    assert all(result.startswith("RuntimeError: ") for result in ranks), ranks
    # The first rank whose wait ends closes its connections, so the others may see that instead.
    assert any(matches(get_section(number).outcomes[block].strip(), result) for result in ranks), ranks


@pytest.mark.parametrize("number", range(1, 10))
def test_a_corrected_snippet_returns_the_mean(outcomes, number: int):
    outcome = outcomes[f"{number}, right"]
    assert len(outcome) == (3 if number in HOOKS else 1)
    for ranks in outcome.values():
        assert ranks == ["5.5 5.5 5.5 5.5"] * 2


def test_all_to_all_avg_returns_the_mean_on_three_ranks(outcomes):
    assert format_outcome(outcomes["8, right on three ranks"]) == ["every rank: 37 37 37 37"]


def test_the_faulty_ring_returns_an_input_instead_of_the_mean(outcomes):
    (ranks,) = outcomes["7"].values()
    for result in ranks:
        numbers = re.split(r"[ |]", result)
        assert len(numbers) >= 4
        assert set(numbers) <= {"1", "10"}, "which one is a race, but it is never 5.5"


def test_variants_of_the_faulty_snippets_fail_as_documented(outcomes):
    annotated, by_keyword, reset, one_gradient = (
        format_outcome(outcomes[name]) for name in ("2, annotated", "3, by keyword", "5, reset", "6, one gradient")
    )
    assert len(annotated) == 1
    assert "ValueError: Communication hook: return annotation should be torch.futures.Future" in annotated[0]
    assert matches("every rank: TypeError: ... missing 1 required positional argument: 'state'", by_keyword[0])
    assert reset == ["step 1, every rank: still waiting"]
    assert one_gradient == ["every rank: IndexError: list index out of range"]
    assert format_outcome(outcomes["9, a receive outstanding"])[0] == "rank 0: 0 1"


def test_torchs_fp16_hook_exists_and_process_group_timeouts_are_as_documented():
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
    from torch.distributed.constants import default_pg_timeout

    assert callable(default_hooks.fp16_compress_hook)
    assert default_pg_timeout == timedelta(minutes=30)
    assert f"{GROUP_TIMEOUT.total_seconds() * 1000:.0f}ms" == "2000ms"


def snippets() -> list[Section]:
    """Return the numbered sections, each of which describes one mistake."""
    return [section for section in sections() if section.title[0].isdigit()]


def test_every_code_block_of_the_page_has_a_test():
    """Fail if the page gains a code block that these tests do not run."""
    assert len(snippets()) == 9
    for number, section in enumerate(snippets(), start=1):
        counts = (len(section.wrong), len(section.outcomes))
        assert counts == {2: (2, 2), 8: (1, 2)}.get(number, (1, 1)), section.title
