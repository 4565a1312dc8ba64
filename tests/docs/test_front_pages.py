"""The README's example and the calls in the picture of docs/index.md work on two ranks."""

import re

import torch

import ptcollect as pc
from tests.support.pages import DOCS, ROOT, read_blocks
from tests.support.ranks import on_ranks


@on_ranks(2)
def test_each_use_in_the_readme_synchronizes(rank: int, n: int):
    (block,) = read_blocks(ROOT / "README.md", "python")
    page = {}
    exec(re.sub(r"dist\.init_process_group.*", "", block.text), page)
    assert page["grads"]["w"].tolist() == [0.5] * 4
    inputs = torch.tensor([[-4.0, 1.0, -1.0, 3.0], [2.0, -5.0, 7.0, 5.0]])
    for name in ("ddp", "model"):
        page[name](inputs[rank]).sum().backward()
    assert page["ddp"].module.weight.grad.tolist() == [[-1.0, -2.0, 3.0, 4.0]]
    assert page["model"].weight.grad.tolist() == [[-1.0, -1.0, 1.0, 1.0]]
    page["handle"].remove()


@on_ranks(2)
def test_the_calls_in_the_picture_run(rank: int, n: int):
    texts = re.findall(r">([^<]+)</text>", (DOCS / "images" / "idea.svg").read_text(encoding="utf-8"))
    (chain,) = (text for text in texts if text.startswith("chain("))
    calls = [text for text in texts if "pipeline" in text]
    assert len(calls) == 3
    names = {
        "pipeline": pc.parse(chain),
        "grads": torch.ones(2),
        "trees": [torch.ones(2)] * 4,
        "ddp": torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1)),
    }
    for call in calls:
        exec(call, vars(pc) | names)
