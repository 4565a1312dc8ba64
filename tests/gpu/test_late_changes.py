"""Changes a call after its plans are cached. Each result must still be that of the simulator on the CPU."""

import contextlib
import os

import pytest
import torch

import ptcollect as pc
from tests.gpu.devices import DEVICE, ON_STANDINS, enter_new_stream, run_on_device
from tests.gpu.test_average import BACKEND, use_kernels
from tests.support.gathering import at_rank_0

CHANGES = (
    *("nothing", "nothing", "sizes", "alignment", "strides", "one tensor", "donation"),
    *("nan", "donation", "bfloat16", "loss scale", "stream", "nothing"),
)


def draw(rank, step, change):
    """Return gradients that are multiples of 2**-4, so that their sums are exact in any order."""
    generator = torch.Generator().manual_seed(100 * step + rank)
    flat = torch.randint(-100, 100, (1300,), generator=generator) / 16
    if change == "nan" and rank == 1:
        flat[-1] = torch.nan  # beside the padding
    flat = flat.bfloat16() if change == "bfloat16" else flat
    cut = 400 if change == "sizes" else 800
    tree = {"a": flat[:cut].view(20, -1), "b": flat[cut:]}
    return tree | {"b": tree["a"]} if change == "one tensor" else tree


def move_to_device(tree, rank, change):
    leaves = {path: leaf.to(DEVICE, copy=True) for path, leaf in tree.items()}
    if change == "one tensor":
        leaves["b"] = leaves["a"]
    elif change == "alignment" and rank == 1:
        leaves["b"] = torch.cat([leaves["b"][:1], leaves["b"]])[1:]
    elif change == "strides" and rank == 0:
        leaves["a"] = leaves["a"].T.contiguous().T
    return leaves


def check_changes(rank, n, nodes, text):
    os.environ["GROUP_RANK"] = str(nodes[rank])
    pipeline, kept = pc.parse(text), []
    is_fused = not ON_STANDINS or (text, n) == ("sqrt8", 3)  # Triton's interpreter takes long for each case
    for step, change in enumerate(CHANGES):
        trees = [draw(each, step, change) for each in range(n)]
        options = {"loss_scale": 1024.0} if change == "loss scale" else {}
        run = at_rank_0(lambda: pc.simulate(pipeline, trees, nodes=nodes, backend=BACKEND, **options))  # noqa: B023
        donate = change in ("donation", "nan", "one tensor")
        with use_kernels(fused=is_fused), enter_new_stream() if change == "stream" else contextlib.nullcontext():
            leaves = move_to_device(trees[rank], rank, change)
            result = pipeline(leaves, donate=donate, **options)
            kept.append((change, result, run.trees[rank]))
            if not donate:
                assert all(torch.equal(leaves[path].cpu(), trees[rank][path]) for path in leaves), change
    for change, result, expected in kept:  # a later call must not have overwritten a result
        on_host = {path: leaf.cpu() for path, leaf in result.items()}
        torch.testing.assert_close(on_host, expected, rtol=0, atol=0, equal_nan=True, msg=change)


@pytest.mark.emulation
@pytest.mark.parametrize(
    ("text", "nodes"),
    [
        ("sqrt8", (0, 0)),
        ("sqrt8", (0, 0, 0)),
        ("sqrt8", (0, 0, 1, 1)),
        ('chain(bucketize(), compress("sqrt8"), all_to_all_avg())', (0, 0, 0)),
        ('chain(bucketize(), shard(), compress("sqrt8"), all_to_all_avg())', (0, 0, 1, 1)),
    ],
    ids=["two-ranks", "one-node", "two-nodes", "all-to-all", "shard"],
)
def test_a_late_change_gives_the_result_of_the_simulator(text, nodes):
    run_on_device(len(nodes), check_changes, nodes=nodes, text=text)
