"""Plot a topology's communication graph and mixing matrix."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ptcollect.foundation.plotting import figure, save_figure
from ptcollect.topologies import TopologyLike
from ptcollect.topologies.mixing import mixing_matrix, read_topology_for_size

MOST_STEPS = 6
"""The maximum number of steps to draw if no step is given."""


def draw_topology(topology: TopologyLike, n: int, output: str | Path, *, step: int | None = None) -> Path:
    r"""Draw a topology's graph and its mixing matrix.

    The upper panel shows the ranks on a circle, joined by lines, or by arrows if the matrix is not symmetric; a larger
    weight is drawn wider. The lower panel shows the mixing matrix

    .. math:: W^{(t)}, \qquad y_i = \sum_j W^{(t)}_{ij} x_j

    with printed values for up to 10 ranks, and as a heat map for more.

    Args:
        topology: a name, a value from `ptcollect.topologies`, a matrix, ``{sender: receivers}`` or a networkx graph.
        n: the world size, at least 1.
        output: the file to write; its extension sets the format: ``.png``, ``.svg`` or ``.pdf``.
        step: the step to draw; None: each step of a period, 6 at most.

    Returns:
        The path of the file.

    Raises:
        ImportError: matplotlib is not installed.
        ValueError: the topology is unknown, or is not defined for `n` ranks.

    >>> import tempfile, ptcollect as pc
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     pc.draw_topology("ring", 6, f"{folder}/ring.svg").name
    'ring.svg'
    """
    chosen = read_topology_for_size("draw_topology", topology, n)
    period = chosen.period(n)
    steps = [step] if step is not None else list(range(min(period or MOST_STEPS, MOST_STEPS)))
    picture = figure(3.4 * len(steps) + 0.6, 6.6)
    for (above, below), each in zip(picture.subplots(2, len(steps), squeeze=False).T, steps, strict=True):
        weights = mixing_matrix(chosen, n, each)
        above.set_title(f"step {each}")
        _draw_graph(above, weights)
        _draw_matrix(below, weights)
    repeats = "the same every step" if period == 1 else f"repeats after {period} steps" if period else "random"
    picture.suptitle(f"{chosen!r} on {n} rank{'s' * (n > 1)}, {repeats}")
    save_figure(picture, output)
    return Path(output)


def _draw_graph(axes: Any, weights: Tensor) -> None:
    """Draw the ranks on a circle, joined by lines, or by arrows if `weights` is asymmetric; width shows the weight."""
    import networkx as nx  # type: ignore[import-untyped]

    both_ways = torch.equal(weights, weights.T)
    graph = nx.from_numpy_array(weights.T.numpy(), create_using=nx.Graph if both_ways else nx.DiGraph)
    graph.remove_edges_from(list(nx.selfloop_edges(graph)))
    widths = [0.6 + 4 * weight for _, _, weight in graph.edges(data="weight")]
    look = {"node_size": 3000 / max(len(weights), 10), "node_color": "#333333", "font_color": "white"}
    look["font_size"] = 11 if len(weights) <= 10 else 7
    nx.draw_networkx(graph, nx.circular_layout(graph), ax=axes, width=widths, edge_color="C0", **look)
    axes.axis("off")


def _draw_matrix(axes: Any, weights: Tensor) -> None:
    axes.imshow(weights.numpy(), cmap="Blues", vmin=0, vmax=1)
    axes.set(xlabel="from rank", ylabel="to rank")
    if len(weights) <= 10:
        font_size = 60 / max(len(weights), 6)
        for i, j in weights.nonzero().tolist():
            weight = float(weights[i, j])
            colour = "white" if weight > 0.5 else "black"
            axes.text(j, i, f"{weight:.2f}".lstrip("0"), ha="center", va="center", fontsize=font_size, color=colour)
