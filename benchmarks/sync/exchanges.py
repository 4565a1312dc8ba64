"""Time a forward and backward exchange beside torch's differentiable collectives, and a mixture of experts.

`calls` runs on four gloo ranks, each of which has 40 KB or 40 MB of float32; a gather has a quarter of that.
torch's contenders are those of `torch.distributed.nn`, in float32 and with a cast to bf16. For unequal blocks they
first exchange the sizes, and the busiest rank gets 40 % of the rows.

`experts` trains examples/routed_experts.py on four ranks. The losses come from whole runs on one host, and the step
times from further steps of those models behind the link.

The contenders take turns. It needs an idle machine, and root for a limited link.
"""

from __future__ import annotations

import argparse
import itertools
import tempfile
import warnings
from collections.abc import Callable
from functools import partial
from statistics import fmean, median
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.nn.functional as differentiable
from torch import Tensor
from torch.distributed.device_mesh import init_device_mesh

import ptcollect as pc
from benchmarks.harness.figures import ratio, table
from benchmarks.harness.hooks import launch, save_result
from benchmarks.harness.ranks import Contender, time_in_turn
from examples import routed_experts

RANKS, WIDTH = 4, 250
ROWS = {"40 KB": 40, "40 MB": 40_000}
LINKS = {"loopback": "one host", "200mbit": "200 Mbit/s"}
SHARES = (0.4, 0.3, 0.2, 0.1)
SQRT8 = {"codec": "sqrt8", "backward_codec": "sqrt8"}
TITLES = {"torch": "torch", "torch_bf16": "torch, bf16", "exact": "ptcollect", "sqrt8": "ptcollect, sqrt8"}

Call = Callable[[Tensor], Tensor]

# torch deprecates them in favor of a private module.
warnings.filterwarnings("ignore", "torch.distributed.nn.functional.* is deprecated", FutureWarning)


def exchange_with_torch(x: Tensor, sizes: list[int]) -> tuple[Tensor, list[int]]:
    dist.all_to_all_single(received := torch.empty(len(sizes), dtype=torch.int64), torch.tensor(sizes))
    out = x.new_empty(int(received.sum()), *x.shape[1:])
    return differentiable.all_to_all_single(out, x, received.tolist(), sizes), received.tolist()


def exchange_in_bf16(x: Tensor, sizes: list[int]) -> tuple[Tensor, list[int]]:
    rows, received = exchange_with_torch(x.bfloat16(), sizes)
    return rows.float(), received


def list_forms(rows: int) -> dict[str, tuple[Call, Call, Call]]:
    """Return torch's call for each form, and ours without and with the codecs."""
    rank, sizes = dist.get_rank(), [round(share * rows) for share in SHARES]
    ring = [(each, (each + 1) % RANKS) for each in range(RANKS)]
    sent = [rows * (each == (rank + 1) % RANKS) for each in range(RANKS)]
    received = [rows * (each == (rank - 1) % RANKS) for each in range(RANKS)]
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "expert"))
    mean = pc.average(axis=("data", "expert"))
    forms = {
        "`all_to_all`": (
            lambda x: differentiable.all_to_all_single(torch.empty_like(x), x),
            lambda x, **codecs: pc.all_to_all(x, 0, 0, tiled=True, **codecs),
        ),
        "`ragged_all_to_all`": (
            lambda x: exchange_with_torch(x, sizes)[0],
            lambda x, **codecs: pc.ragged_all_to_all(x, sizes, **codecs)[0],
        ),
        "`ppermute`": (
            lambda x: differentiable.all_to_all_single(torch.empty_like(x), x, received, sent),
            lambda x, **codecs: pc.ppermute(x, ring, **codecs),
        ),
        "`all_gather`": (
            lambda x: torch.stack(differentiable.all_gather(x[: rows // RANKS])),
            lambda x, **codecs: pc.all_gather(x[: rows // RANKS], **codecs),
        ),
    }
    calls = {name: (theirs, ours, partial(ours, **SQRT8)) for name, (theirs, ours) in forms.items()}
    calls["`average` along two dims"] = (
        lambda x: differentiable.all_reduce(x) / RANKS,
        partial(mean, group=mesh),
        partial(pc.compress(**SQRT8)(mean), group=mesh),
    )
    return calls


def run_both_passes(call: Call, x: Tensor) -> Tensor:
    result = call(x)
    return torch.autograd.grad(result, x, result.detach())[0]


def time_calls(size: str) -> dict[str, dict[str, list[float]]]:
    """Return the seconds of both passes, by form and contender."""
    x = torch.randn(ROWS[size], WIDTH, generator=torch.Generator().manual_seed(dist.get_rank()), requires_grad=True)
    samples = {}
    for form, (theirs, exact, compressed) in list_forms(len(x)).items():
        calls = theirs, lambda x, call=theirs: call(x.bfloat16()).float(), exact, compressed
        contenders = [
            Contender(key, TITLES[key], lambda _, call=call: run_both_passes(call, x))
            for key, call in zip(TITLES, calls, strict=True)
        ]
        for call in calls:  # warm up
            run_both_passes(call, x)
        seconds = time_in_turn(contenders, {}, seconds=4, calls=10 if x.nbytes < 1e6 else 1, rounds=15)
        samples[form] = dict(zip(TITLES, seconds, strict=True))
    return samples


def format_calls(results: dict[str, Any]) -> str:
    lines = []
    for case in [key for key in results if key != "experts"]:
        for form, seconds in results[case]["seconds"].items():
            best = min(seconds["torch"], seconds["torch_bf16"], key=median)
            times = [f"{1000 * median(seconds[key]):.1f}" for key in TITLES]
            lines.append([case, form, *times, str(ratio(seconds["sqrt8"], best))])
    return table(["Median, ms", "Form", *TITLES.values(), "sqrt8 over torch's best"], lines, left=2)


EXCHANGES = {"torch_bf16": exchange_in_bf16, "exact": routed_experts.EXACT, "sqrt8": routed_experts.COMPRESSED}


def train_experts(steps: int, tokens: int, folder: str) -> dict[str, float]:
    """Train with each exchange, save the weights in `folder`, and return the mean loss of the last tenth."""
    losses = {}
    for key, exchange in EXCHANGES.items():
        training = routed_experts.Training(exchange, tokens)
        curve = [training.step() for _ in range(steps)]
        losses[key] = pc.average()(fmean(curve[steps * 9 // 10 :]))
        torch.save(training.model.state_dict(), f"{folder}/{key}{dist.get_rank()}.pt")
    return losses


def time_experts(tokens: int, folder: str) -> dict[str, list[float]]:
    """Return the seconds of further steps of the models in `folder`."""
    contenders = []
    for key, exchange in EXCHANGES.items():
        training = routed_experts.Training(exchange, tokens)
        training.model.load_state_dict(torch.load(f"{folder}/{key}{dist.get_rank()}.pt"))
        training.step()  # warm up
        contenders.append(Contender(key, TITLES[key], lambda _, training=training: training.step()))
    return dict(zip(EXCHANGES, time_in_turn(contenders, {}, seconds=20, rounds=21), strict=True))


def format_experts(result: dict[str, Any]) -> str:
    seconds = result["seconds"]
    lines = [
        [
            TITLES[key],
            f"{loss:.4f}",
            f"{1000 * median(seconds[key]):.0f}",
            str(ratio(seconds[key], seconds["torch_bf16"])),
        ]
        for key, loss in result["losses"].items()
    ]
    return table(["Exchange", "Loss", "Step, ms", "Over torch's bf16"], lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=["calls", "experts"], default=["calls", "experts"])
    parser.add_argument("--links", nargs="+", choices=LINKS, default=list(LINKS))
    parser.add_argument("--sizes", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--save", action="store_true", help="update results/exchanges.json")
    args = parser.parse_args()
    if "calls" in args.only:
        results = {}
        for link, size in itertools.product(args.links, args.sizes):
            case = f"{size}, {LINKS[link]}"
            results[case] = {"seconds": launch(time_calls, size, ranks=RANKS, link=link)}
            if args.save:
                save_result("exchanges", case, results[case])
        print(format_calls(results))
    if "experts" in args.only:
        steps, tokens = 200, 4096
        with tempfile.TemporaryDirectory() as folder:
            losses = launch(train_experts, steps, tokens, folder, ranks=RANKS)
            result = {"losses": losses, "seconds": launch(time_experts, tokens, folder, ranks=RANKS, link="200mbit")}
        print(format_experts(result))
        if args.save:
            save_result("exchanges", "experts", result)
