"""The contrastive example, against one process that trains without ptcollect."""

import re
import runpy

import pytest
import torch

from tests.examples.standalone import run_copy
from tests.support import scripts

PATH = scripts.EXAMPLES / "contrastive.py"


def train_reference():
    """Return the numbers that the example should print."""

    def score(pairs):
        logits = 5 * torch.cosine_similarity(model(pairs[:, :1]), model(pairs[:, 1]), dim=-1)
        return (logits.logsumexp(1) - logits.diag()).mean(), int((logits.amax(1) == logits.diag()).sum())

    make_pairs = runpy.run_path(str(PATH))["make_pairs"]
    torch.manual_seed(0)
    model, numbers = torch.nn.Linear(16, 8), []
    for step, batch in enumerate(make_pairs(640).split(16), 1):
        loss, correct = score(batch)
        for param, grad in zip(model.parameters(), torch.autograd.grad(loss, [*model.parameters()]), strict=True):
            param.data -= 0.2 * grad
        if step % 10 == 0:
            numbers += [step, loss.item(), correct]
    return [*numbers, score(make_pairs(50))[1], 50]


@pytest.mark.parametrize("n", [1, 3])
def test_the_example_on_one_and_three_ranks_matches_a_reference_loop(n):
    output = scripts.run(PATH) if n == 1 else run_copy(PATH.name, n=n)
    assert list(map(float, re.findall(r"[\d.]+", output))) == pytest.approx(train_reference(), abs=1e-4)
