"""The default recipe inside both tools, with four micro-batches and the kernel's count of the bytes."""

import pytest

from benchmarks.jobs.contenders import build_factory_job, build_swift_job, configure_zero
from benchmarks.jobs.existing_jobs import measure_groups
from tests.support.pages import DOCS, read_blocks
from tests.support.platforms import needs_namespaces

pytestmark = [needs_namespaces, pytest.mark.timeout(900)]

ACCUMULATION = {"gradient_accumulation_steps": 4}
(FSDP2_CONFIG,) = (block.text for block in read_blocks(DOCS / "jobs.md", "text") if "distributed_type" in block.text)
UNEDITED = "ddp"  # the launcher or plugin as the page shows it

PAIRS = {  # the stock job, the recipe, and the most that it may send relative to the stock job
    "LLaMA-Factory": (build_factory_job(ACCUMULATION), build_factory_job(ACCUMULATION, UNEDITED), 0.27),
    "ms-swift": (build_swift_job(ACCUMULATION), build_swift_job(ACCUMULATION, UNEDITED), 0.27),
    "from ZeRO-3": (
        build_factory_job(configure_zero(3, 4, stage3_gather_16bit_weights_on_model_save=True)),
        build_factory_job(ACCUMULATION | {"bf16": True}, UNEDITED, accelerate=FSDP2_CONFIG),
        0.8,
    ),
}


@pytest.mark.parametrize("title", PAIRS)
def test_the_recipe_sends_less_and_reaches_the_same_loss(title, tmp_path):
    stock_job, recipe_job, share = PAIRS[title]
    stock, recipe = measure_groups({title: {"stock": stock_job, "recipe": recipe_job}}, tmp_path)[title].values()
    assert recipe["bytes_per_step"] / stock["bytes_per_step"] <= share
    assert abs(recipe["loss"] - stock["loss"]) < 0.02 * (stock["first_loss"] - stock["loss"])
