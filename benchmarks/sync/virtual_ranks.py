"""Compare a step's time under pc.vmap with hand-written batched torch and a plain mean; time pc.spmd's startup."""

import ctypes
import json
import time
from functools import partial
from statistics import median

import torch

import ptcollect as pc
from benchmarks import RESULTS_DIR
from benchmarks.harness.figures import machine, ratio, table

M_TRIM_THRESHOLD, M_MMAP_MAX = -1, -4  # glibc's malloc.h
INT8, EF = pc.compress("int8"), pc.error_feedback()
WORLDS, SIDE, REPETITIONS = (16, 128, 1000), 100, 9
BASIS = torch.linalg.qr(torch.randn(SIDE, 4, generator=torch.Generator().manual_seed(0))).Q


def round_to_int8(rows):
    """Quantize and dequantize each row in blocks of up to 256 elements."""
    width = rows.shape[1]
    block = min(width, 256)
    padded = torch.nn.functional.pad(rows, (0, -width % block)) if width % block else rows
    blocks = padded.reshape(-1, block)
    steps = (blocks.abs().amax(1, keepdim=True) / 127).clamp_(min=1e-30)
    return blocks.div(steps).round_().mul_(steps).view(len(rows), -1)[:, :width]


def gossip_by_hand(x, residual):
    sent = round_to_int8(x.flatten(1))
    result = torch.add(x.flatten(1), sent, alpha=-2 / 3)
    return result.add_(sent.roll(1, 0), alpha=1 / 3).add_(sent.roll(-1, 0), alpha=1 / 3)


def top_k_by_hand(x, residual):
    total = torch.add(x, residual).flatten(1)
    indices = total.abs().topk(total.shape[1] // 100, sorted=False).indices
    mean = total.new_zeros(total.shape[1]).scatter_add_(0, indices.flatten(), total.gather(1, indices).flatten())
    return mean.div_(len(x)).repeat(len(x), 1), total.scatter_(1, indices, 0)


def ring_by_hand(x, residual):
    ranks, width = len(x), x[0].numel()
    chunks = torch.nn.functional.pad(x.flatten(1), (0, -width % ranks)).view(ranks * ranks, -1)
    order, partial_sums = torch.arange(ranks), torch.zeros_like(chunks[:ranks])
    for hop in range(ranks):
        partial_sums = round_to_int8(chunks.index_select(0, order.roll(-hop) * ranks + order).add_(partial_sums))
    return partial_sums.div(ranks).flatten()[:width].repeat(ranks, 1)


def low_rank_by_hand(x, residual):
    total = x + residual
    p = torch.linalg.qr((total @ BASIS).mean(0)).Q.expand(len(x), -1, -1)
    q = p.mT @ total
    return (p[0] @ q.mean(0)).repeat(len(x), 1, 1), total.baddbmm_(p, q, alpha=-1), torch.linalg.qr(q.mean(0).T).Q


CASES = [  # pipeline, the same in batched torch, numbers of ranks
    (pc.ring_reduce(), lambda x, _: x.mean(0).expand_as(x).contiguous(), WORLDS[-1:]),
    (pc.chain(INT8, pc.gossip_avg("ring")), gossip_by_hand, WORLDS),
    (pc.chain(EF, pc.compress("topk"), pc.all_gather_avg()), top_k_by_hand, WORLDS),
    (pc.chain(INT8, pc.ring_reduce()), ring_by_hand, WORLDS),
    (pc.recipes.power_sgd(4), low_rank_by_hand, WORLDS),
]


def measure(function):
    start = time.perf_counter()
    function()
    return time.perf_counter() - start


def compare_with_torch(sync, by_hand, ranks):
    x, residual = torch.randn(2, ranks, SIDE, SIDE)
    update = pc.vmap(sync.update)
    contenders = (
        partial(update, x, update(x, pc.vmap(sync.init)(x))[1]),
        partial(by_hand, x, residual),
        lambda: x.mean(0).expand_as(x).contiguous(),
    )
    _warm_up, *samples = [[measure(each) for each in contenders] for _ in range(REPETITIONS + 1)]
    ours, theirs, floor = zip(*samples, strict=True)
    return {
        "pipeline": repr(sync),
        "ranks": ranks,
        "seconds": median(ours),
        "seconds_by_hand": median(theirs),
        "times_by_hand": ratio(ours, theirs).median,
        "floors": ratio(ours, floor).median,
    }


def main():
    torch.set_num_threads(1)
    results = {"machine": machine("machine")}
    results["spmd"] = {n: measure(partial(pc.spmd(pc.ring_reduce(), n), torch.ones(100))) for n in (8, 32)}
    # Reuse freed memory. Otherwise page faults are most of the floor, and hide the overhead above it.
    ctypes.CDLL(None).mallopt(M_MMAP_MAX, 0)
    ctypes.CDLL(None).mallopt(M_TRIM_THRESHOLD, 2**31 - 1)
    results["vmap"] = rows = [compare_with_torch(sync, by_hand, n) for sync, by_hand, worlds in CASES for n in worlds]
    columns = {"seconds": 1e3, "seconds_by_hand": 1e3, "times_by_hand": 1, "floors": 1}
    lines = [(r["pipeline"], str(r["ranks"]), *(f"{unit * r[key]:.2f}" for key, unit in columns.items())) for r in rows]
    print(table(("pipeline", "ranks", "ms", "ms by hand", "times by hand", "times the floor"), lines))
    print("seconds for spmd to start, make a call and end, by ranks:", results["spmd"])
    (RESULTS_DIR / "virtual_ranks.json").write_text(json.dumps(results, indent=1) + "\n")
