"""Analyze how a topology mixes values: its mixing matrices, their spectral gap, and the steps to consensus."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from ptcollect.foundation.value import number, whole_number
from ptcollect.topologies import TopologyLike, read
from ptcollect.topologies.topology import Topology


def mixing_matrix(topology: TopologyLike, n: int, step: int = 0) -> Tensor:
    r"""Return the mixing matrix of one gossip step.

    .. math:: y_i = \sum_j W^{(t)}_{ij} x_j

    Args:
        topology: a name, a value from `ptcollect.topologies`, a matrix, ``{sender: receivers}`` or a networkx graph.
        n: the world size, at least 1.
        step: t, starting at 0; it matters only for a time-varying topology.

    Returns:
        A non-negative float64 tensor of shape (n, n). Rows and columns sum to 1 up to rounding; for a `digraph`, only
        the columns do.

    Raises:
        ValueError: the topology is unknown, or is not defined for `n` ranks.

    >>> import ptcollect as pc
    >>> pc.mixing_matrix("one_peer_exponential", 4, step=1)
    tensor([[0.5000, 0.0000, 0.5000, 0.0000],
            [0.0000, 0.5000, 0.0000, 0.5000],
            [0.5000, 0.0000, 0.5000, 0.0000],
            [0.0000, 0.5000, 0.0000, 0.5000]], dtype=torch.float64)
    """
    chosen = read_topology_for_size("mixing_matrix", topology, n)
    whole_number("mixing_matrix(step)", step, least=0)
    rows = [chosen.neighbours(n, step, rank).weights for rank in range(n)]
    return torch.tensor(
        [[row.get(source, 0.0) for source in range(n)] for row in rows], dtype=torch.float64, device="cpu"
    )


def spectral_gap(topology: TopologyLike, n: int) -> float:
    r"""Return the spectral gap, which measures how fast gossip converges: 1 for exact averaging, 0 for never.

    .. math:: 1 - |\lambda_2(W)|

    where :math:`\lambda_2` is the second largest eigenvalue by magnitude. For a time-varying topology, W is the product
    of the matrices of one period, so the gap is per period. A random matching has no period; its gap is per step, and
    follows from the factor by which the expected squared distance to the mean shrinks:

    .. math:: \lambda_2\big(\mathrm E[W^\top W]\big) = \tfrac12 - \tfrac{1}{2 (n - 1)} \;\; (n \text{ even}), \qquad
        \tfrac12 \;\; (n \text{ odd}), \qquad \text{gap } 1 - \sqrt{\lambda_2}

    Args:
        topology: as for `mixing_matrix`.
        n: the world size, at least 1.

    Returns:
        The gap, from 0 to 1.

    Raises:
        ValueError: the topology is unknown, is not defined for `n` ranks, or is aperiodic and not `random_matching`.

    Source: Boyd et al. 2006, Randomized gossip algorithms, for random matchings.

    >>> import ptcollect as pc
    >>> [
    ...     round(pc.spectral_gap(name, 16), 6)
    ...     for name in ("ring", "torus", "exponential", "one_peer_exponential")
    ... ]
    [0.050747, 0.4, 0.4, 1.0]
    """
    chosen = read_topology_for_size("spectral_gap", topology, n)
    if n == 1:
        return 1.0
    if chosen.period(n) is None:
        if chosen.name != "random_matching":
            raise ValueError(
                f"spectral_gap: expected a static or periodic topology, but {chosen!r} never repeats; use "
                "rounds_to_consensus instead"
            )
        return 1 - math.sqrt(0.5 - (0.5 / (n - 1) if n % 2 == 0 else 0))
    sizes = torch.linalg.eigvals(_period(chosen, n)).abs().sort(descending=True).values
    gap = 1 - float(sizes[1])
    # Rounding turns a zero eigenvalue into about 1e-16, or its square root if the product is only nilpotent.
    return gap if 1e-12 < gap < 1 - 1e-7 else float(round(gap))


def rounds_to_consensus(topology: TopologyLike, n: int, tol: float) -> int:
    r"""Return the number of gossip steps that shrink the distance to the mean to `tol` times its initial value.

    .. math:: \min \big\{ T : \| W^{(T-1)} \cdots W^{(0)} - \tfrac1n \mathbf 1 \mathbf 1^\top \|_2 \le \mathit{tol}
        \big\}

    This is the worst case over all inputs. For a directed graph, it applies to the ratios that `push_sum` returns.

    Args:
        topology: as for `mixing_matrix`.
        n: the world size, at least 1.
        tol: the remaining fraction of the distance to the mean, in (0, 1).

    Returns:
        The number of steps; a step of a topology with several rounds counts once.

    Raises:
        ValueError: `tol` is out of range, the topology is unknown or not defined for `n` ranks, or it does not reach
            `tol` in 2^20 steps.

    >>> import ptcollect as pc
    >>> (
    ...     pc.rounds_to_consensus("ring", 16, tol=1e-3),
    ...     pc.rounds_to_consensus("base_k", 16, tol=1e-3),
    ... )
    (133, 4)
    """
    chosen = read_topology_for_size("rounds_to_consensus", topology, n)
    number("rounds_to_consensus(tol)", tol, lambda given: 0 < given < 1, "a number between 0 and 1")
    if n == 1:
        return 0
    period = chosen.period(n)
    product, done = torch.eye(n, dtype=torch.float64, device="cpu"), 0
    if period is not None:  # by repeated squaring, skip all whole periods after which the distance exceeds tol
        powers = [_period(chosen, n)]
        while _distance(powers[-1]) > tol:
            if len(powers) > 20:
                raise ValueError(
                    f"rounds_to_consensus: {chosen!r} on {n} ranks does not converge to tol={tol} within 2^20 periods; "
                    "use a larger tol or a better connected topology"
                )
            powers.append(powers[-1] @ powers[-1])
        for exponent in range(len(powers) - 2, -1, -1):
            further = powers[exponent] @ product
            if _distance(further) > tol:
                product, done = further, done + (1 << exponent) * period
    while done < 1 << 20:
        product, done = mixing_matrix(chosen, n, done) @ product, done + 1
        if _distance(product) <= tol:
            return done
    raise ValueError(
        f"rounds_to_consensus: {chosen!r} on {n} ranks does not converge to tol={tol} within 2^20 steps; use a larger "
        "tol or a better connected topology"
    )


def _distance(product: Tensor) -> float:
    """Return the spectral-norm distance of the row-normalized mixing matrix `product` from exact averaging."""
    ratios = product / product.sum(1, keepdim=True)
    return float(torch.linalg.matrix_norm(ratios - 1 / len(product), ord=2))


def _period(topology: Topology, n: int) -> Tensor:
    """Return the product of the mixing matrices of one period, with the first step as the rightmost factor."""
    product = torch.eye(n, dtype=torch.float64, device="cpu")
    for step in range(topology.period(n) or 1):
        product = mixing_matrix(topology, n, step) @ product
    return product


def read_topology_for_size(function: str, topology: TopologyLike, n: int) -> Topology:
    """Convert `topology` to a `Topology` and validate it for `n` ranks; `function` names the caller in errors."""
    whole_number(f"{function}(n)", n)
    chosen = read(topology)
    chosen.check(n)
    return chosen
