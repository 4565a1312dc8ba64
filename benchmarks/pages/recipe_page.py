"""docs/recipes.md and its picture, made of what `recipes.py` has measured."""

from __future__ import annotations

import io
from collections.abc import Mapping, Sequence
from typing import Any

import ptcollect as pc

Row = Mapping[str, Any]

PUBLISHED = {
    "power_sgd": "no figure in the abstract",
    "dion": "no figure in the abstract",
    "demo": "85x ([abstract](https://arxiv.org/abs/2411.19870))",
    "one_bit_adam": "5x ([abstract](https://arxiv.org/abs/2102.02888))",
    "loco": "4 bits; training 14 to 40 % faster ([abstract](https://arxiv.org/abs/2407.04480))",
    "sdp4bit": "nearly 4 bits ([abstract](https://arxiv.org/abs/2410.15526))",
    "qgz": "4x less for all of ZeRO's traffic ([abstract](https://arxiv.org/abs/2306.10209))",
    "local_sgd": "rounds fall by up to the root of the steps ([abstract](https://arxiv.org/abs/1805.09767))",
    "diloco": "500x, at 500 steps a round ([abstract](https://arxiv.org/abs/2311.08105))",
    "streaming_diloco": "two orders of magnitude ([abstract](https://arxiv.org/abs/2501.18512))",
    "muloco": "2 bits, 8x less than DiLoCo ([abstract, version 1](https://arxiv.org/abs/2505.23725v1))",
    "sparse_loco": "146x a packet ([Covenant-72B](https://arxiv.org/abs/2603.08163))",
    "noloco": "a round is ten times quicker ([abstract](https://arxiv.org/abs/2506.10911))",
    "choco": "two orders of magnitude ([abstract](https://arxiv.org/abs/1902.00340))",
}
"""What the authors say that their method saves."""

LABELS = {
    "demo": (3, -12),
    "muloco": (-16, 6),
    "streaming_diloco": (5, -11),
    "loco": (-24, -11),
    "one_bit_adam": (-3, -12),
    "sdp4bit": (6, -2),
}
"""Where names stand beside their points in the picture, in points of print, if others are near."""

HEAD = """\
# Recipes

Published methods with little communication, each as one value of this library's own stages. The code in the table is
what a recipe prints, and builds the same pipeline without `pc.recipes`: copy it and change what you like.

## I want fewer bytes

Take the first of these that is enough; the table below says what they cost in loss.

| you have | take | it sends |
|:--|:--|:--|
| one model on each machine and a slow network | `recipes.loco()` | a seventh |
| large matrices, and a slower one | `recipes.power_sgd()` | a hundredth |
| nodes with a fast network inside and a slow one between | `recipes.sdp4bit()` | a quarter inside, an eighth between |
| machines in several places | `recipes.diloco(100)` | a 400th |
| machines on the internet | `recipes.sparse_loco()` | a 3000th, on 4 ranks |

```python
import torch
import ptcollect as pc

sync = pc.recipes.loco()
print(sync)

# of four ranks
gradients = [{"layer.weight": torch.randn(256, 256)} for _ in range(4)]
dense = pc.simulate(pc.ring_reduce(), gradients)
print(pc.simulate(sync, gradients).bytes[0] / dense.bytes[0])  # 0.14
```

Recipes that work on gradients go where an all-reduce would: `state = pc.sync_grads(sync, model, state)` before the
optimiser's step, or under DDP `ddp.register_comm_hook(None, pc.as_ddp_hook(sync, ddp))`. `sdp4bit` and `qgz` also need
`group=mesh`, a DeviceMesh with the dims `node` and `local`. Recipes on parameters go after the optimiser's step, at
every step: `state = pc.sync_params(sync, model, state)`.

## I read this paper

Find its recipe here; [the reference](api/recipes.md) says where ours differs and what the loop around it must do. What
is not here is written in the same way: most recipes are one line, and [Writing your own](api/extending.md) has what is
missing.
"""


def page(rows: Sequence[Row]) -> str:
    """The whole page as Markdown."""
    return "\n".join([HEAD, _table(rows), "", _task(rows), _long(rows)])


def _dense(rows: Sequence[Row], ranks: int) -> Row:
    return next(row for row in rows if row["call"].startswith("chain(") and row["ranks"] == ranks)


def _short(rows: Sequence[Row]) -> list[Row]:
    steps = _dense(rows, 1)["steps"]
    return [row for row in rows if row["steps"] == steps and row["ranks"] > 1]


def _table(rows: Sequence[Row]) -> str:
    lines = ["| recipe | bytes a step | float32 sends | the authors say | loss |", "|:--|--:|--:|:--|--:|"]
    dense, alone = _dense(rows, 4), _dense(rows, 1)
    for row in _short(rows):
        if row is dense:
            continue
        name = row["call"].partition("(")[0]
        code = repr(eval(row["call"], vars(pc.recipes).copy()))
        fewer = dense["sent"] / row["sent"]
        cells = (f"**{row['call']}**<br>`{code}`", f"{row['sent']:,.0f}", f"{_times(fewer)} as much", PUBLISHED[name])
        lines.append(f"| {' | '.join(cells)} | {row['loss']:.2f} |")
    lines.append(f"| dense averaging: `{dense['call']}` | {dense['sent']:,.0f} | | | {dense['loss']:.2f} |")
    lines.append(f"| one rank alone, with a quarter of the data | 0 | | | {alone['loss']:.2f} |")
    return "\n".join(lines)


def _times(ratio: float) -> str:
    return f"{ratio:.1f}x" if ratio < 10 else f"{ratio:,.0f}x"


def _task(rows: Sequence[Row]) -> str:
    steps = _dense(rows, 1)["steps"]
    return f"""\
![Loss over the bytes that a rank sends in a step, by recipe](images/recipes.svg)

Bytes are those that one of 4 ranks sends, as `pc.traffic()` counts them, a mean over all steps; what float32 sends is a
ring at every step. The loss is in nats a byte, on files that were held out, after {steps:,} steps of 4 x 32 examples: a
model of 150,144 parameters that reads Python's own library, and is far too small to say what a method does at scale.
One training each, so differences below 0.02 say nothing. Recipes on parameters have rounds of 10 steps, {steps // 10:,}
of them. Adam runs inside, or what the paper asks for: Muon in `muloco`, steps by sign in `demo`, a fixed variance after
150 steps in `one_bit_adam`; `dion` has the hidden layers alone. Learning rates come from a few short tries each.
`python benchmarks/recipes.py` makes this page again.
"""


def _long(rows: Sequence[Row]) -> str:
    long = [row for row in rows if row["steps"] > _dense(rows, 1)["steps"]]
    if not long:
        return ""
    losses = {
        call: [f"{row['loss']:.3f}" for row in long if row["call"] == call]
        for call in ("diloco(10)", "sparse_loco(10)")
    }
    sent = {row["call"]: row["sent"] for row in long}
    rounds = long[0]["steps"] // 10
    lines = [f"| `{call}` | {sent[call]:,.0f} | {', '.join(values)} |" for call, values in losses.items()]
    return f"""\
## SparseLoCo over {rounds} rounds

What a sparse packet leaves out waits for many rounds, so short trainings are hard on it. The same model over {rounds}
rounds, with {len(losses["diloco(10)"])} seeds:

| | bytes a step | loss |
|:--|--:|:--|
""" + "\n".join([*lines, ""])


def picture(rows: Sequence[Row]) -> str:
    """Loss over bytes as an SVG; the same text for the same rows."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    with mpl.rc_context({"svg.hashsalt": "ptcollect", "svg.fonttype": "none", "font.size": 9}):
        figure = Figure(figsize=(7, 3.6), layout="constrained")
        axis = figure.subplots()
        for row in _short(rows):
            name = "dense" if row["call"].startswith("chain(") else row["call"].partition("(")[0]
            axis.plot(row["sent"], row["loss"], "o", color="C0", markersize=5)
            place = LABELS.get(name, (5, 4))
            axis.annotate(name, (row["sent"], row["loss"]), xytext=place, textcoords="offset points")
        for ranks, what in ((4, "dense averaging"), (1, "one rank alone")):
            axis.axhline(_dense(rows, ranks)["loss"], color="grey", linewidth=0.8, linestyle="--")
            axis.annotate(
                what, (0.01, _dense(rows, ranks)["loss"]), xycoords=("axes fraction", "data"), color="grey", va="bottom"
            )
        axis.margins(y=0.1)
        axis.set(xscale="log", xlabel="bytes that a rank sends in a step", ylabel="loss (nats a byte)")
        stream = io.StringIO()
        figure.savefig(stream, format="svg", metadata={"Date": None}, bbox_inches="tight")
    return "\n".join(line.rstrip() for line in stream.getvalue().splitlines()) + "\n"
