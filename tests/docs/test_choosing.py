"""The texts of docs/choosing.md are the pipelines that were measured, and are described correctly."""

import re

import pytest

import ptcollect as pc
from benchmarks.convergence import finetune, race
from benchmarks.pages.summaries import FROM_SCRATCH
from tests.support.pages import DOCS

PAGE = (DOCS / "choosing.md").read_text(encoding="utf-8")


def read_recommended(start, end):
    texts = re.findall(r"^\|[^|]+\| `['\"]([^`]+)['\"]` \|", PAGE[PAGE.index(start) : PAGE.index(end)], re.MULTILINE)
    assert texts
    return {pc.parse(text) for text in texts}


def test_the_rows_for_training_from_scratch_were_measured():
    measured = {eval(call, vars(pc) | vars(pc.recipes)) for call in FROM_SCRATCH}
    measured |= {pc.parse(contender.pipeline) for contender in race.CONTENDERS.values() if contender.pipeline}
    assert read_recommended("**Any training**", "**Fine-tuning**") <= {pc.parse("dense"), *measured}


def test_the_rows_for_fine_tuning_were_measured():
    texts = [finetune.PIPELINES.get(hook) for hook in finetune.COMPARED]
    recommended = read_recommended("**Any training**", "**From scratch**")
    recommended |= read_recommended("**Fine-tuning**", "## Similar names")
    assert recommended <= {pc.parse(text) for text in texts if text}


def test_the_predictions_agree_with_plan():
    rows = re.findall(r"^\|[^|]+\| (\d+ G\S+) \| ([\d.]+) s \| ([\d.]+) s \| ([\d.]+) s \|$", PAGE, re.MULTILINE)
    assert len(rows) == 4
    for name, column in (("dense", 1), ("bf16", 2), ("int8", 3)):
        cost = pc.plan(pc.parse(name), {"w": (10**7,)}, world=8, link=pc.Link("1gbit"), backend="nccl")
        for row in rows:
            seconds = 100 * max(cost.bytes) / pc.Link(row[0]).bandwidth  # for 1B parameters
            assert seconds == pytest.approx(float(row[column]), abs=0.051), (name, row)


@pytest.mark.parametrize("text", ["recipes.diloco(H)", "rounds", "diloco"])
def test_similar_names_are_described_correctly(text):
    row = re.search(rf"^\| `{re.escape(text)}` \| \D*(\d+) \| ([\d.]+) \| (.+) \|$", PAGE, re.MULTILINE)
    stages = [pc.diloco(int(row[1]), outer=pc.nesterov(momentum=float(row[2])))]
    stages += [pc.error_feedback()] * ("error feedback" in row[3])
    stages += [pc.bucketize(device_cap="128MiB"), *[pc.compress("int8")] * ("int8" in row[3]), pc.average()]
    assert pc.parse(text.replace("H", "")) == pc.chain(*stages)
