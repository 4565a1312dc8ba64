"""Check the pipelines of docs/migration.md against reference results and torch's own DDP hooks.

The pipelines are read from the page. Their expected values and byte counts are computed independently here.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook, quantization_hooks
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState, post_localSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.support.ddp_and_loop import batch
from tests.support.pages import DOCS, read_blocks
from tests.support.ranks import on_ranks

PAGE = DOCS / "migration.md"


@functools.cache
def page() -> dict[str, Any]:
    """Run the page's Python blocks, and return their namespace."""
    namespace: dict[str, Any] = {}
    for block in read_blocks(PAGE, "python"):
        exec(block.text, namespace)
    return namespace


def zero_nans(tree):
    return {name: leaf.nan_to_num() for name, leaf in tree.items()}


@functools.cache
def pipelines() -> dict[str, pc.Pipeline]:
    """Return the pipeline of each table row that lists stages, keyed by the row's first cell."""
    rows = re.findall(r"^\| `([^`]+)` \| `([^`]+)` \|.*\|$", PAGE.read_text(encoding="utf-8"), flags=re.MULTILINE)
    namespace = vars(pc) | {"dense": page()["dense"], "f": zero_nans, "schedule": lambda step: 0.5}
    return {name: eval(f"chain({stages})", namespace) for name, stages in rows}


# In one process: four ranks, 1536 + 48 elements -----------------------------------------------------------------------

Tree = dict[str, Tensor]
N = 4


def mean(trees: list[Tree]) -> Tree:
    return {name: torch.stack([tree[name].double() for tree in trees]).mean(0) for name in trees[0]}


def total(trees: list[Tree]) -> Tree:
    return {name: N * leaf for name, leaf in mean(trees).items()}


def maximum(trees: list[Tree]) -> Tree:
    return {name: torch.stack([tree[name].double() for tree in trees]).amax(0) for name in trees[0]}


def minimum(trees: list[Tree]) -> Tree:
    return {name: torch.stack([tree[name].double() for tree in trees]).amin(0) for name in trees[0]}


def clip_mean(trees: list[Tree]) -> Tree:
    tree = mean(trees)
    norm = torch.cat([leaf.flatten() for leaf in tree.values()]).norm().item()
    assert norm > 1
    return {name: leaf / norm for name, leaf in tree.items()}


def clamp_mean(trees: list[Tree]) -> Tree:
    return {name: leaf.clamp(-0.1, 0.1) for name, leaf in mean(trees).items()}


def halve_mean(trees: list[Tree]) -> Tree:
    return {name: leaf / 2 for name, leaf in mean(trees).items()}


@dataclass(frozen=True)
class Meaning:
    """The expected result, traffic and error bounds of one pipeline in the migration tables."""

    value: Callable[[list[Tree]], Tree] = mean
    bytes: int = 9504
    """Bytes sent per rank. Uncompressed, that is 2 * 3 chunks of 396 elements of 4 bytes."""
    off: float = 1e-6
    """The error bound, relative to the largest input magnitude."""
    rounding: float = 0.0
    """An additional elementwise error bound, relative to the mean magnitude over ranks."""
    later: tuple[int, int] | None = None
    """For a `piecewise` pipeline, the step at which compression starts and the bytes per step from then on."""


FP16, BF16 = 5 * 2.0**-11, 5 * 2.0**-8  # rounded once at the ranks, at each of 3 sums, and as the result
INT8 = 2.01 / 254  # the input and the result are each rounded by up to half a quantization step
INT4 = 2.01 / 14
INT8_BYTES = 6 * 13 * (32 + 4)  # the leaves take 48 + 2 blocks of 32, so a rank gets 13, each with a scale

MEANINGS: dict[str, Meaning] = {
    "allreduce_hook": Meaning(),
    "fp16_compress_hook": Meaning(bytes=4752, rounding=FP16),
    "bf16_compress_hook": Meaning(bytes=4752, rounding=BF16),
    "quantization_pertensor_hook": Meaning(bytes=INT8_BYTES, off=INT8),
    "quantization_perchannel_hook": Meaning(bytes=INT8_BYTES, off=INT8),
    # P with the vector, then Q: 48 * 4 + 48 and 32 * 4 elements.
    "powerSGD_hook": Meaning(later=(2, 2 * 3 * (60 + 32) * 4)),
    "fp16_compress_wrapper(powerSGD_hook)": Meaning(later=(2, 2 * 3 * (60 + 32) * 2)),
    "op=Average": Meaning(),
    "op=Sum": Meaning(total, off=4e-6),
    "compression=Compression.fp16": Meaning(bytes=4752, rounding=FP16),
    "gradient_predivide_factor=2": Meaning(),
    "HOROVOD_FUSION_THRESHOLD": Meaning(),
    "synchronize(), clip_grad_norm_": Meaning(clip_mean),
    "communication_data_type: bf16": Meaning(bytes=4752, rounding=BF16),
    "communication_data_type: fp32": Meaning(),
    "reduce_bucket_size: 5e8": Meaning(),
    "gradient_clipping: 1.0": Meaning(clip_mean),
    # Chunks of 396, padded to 7 blocks of 64: 224 bytes and 7 scales.
    "zero_quantized_gradients": Meaning(bytes=6 * (224 + 28), off=INT4),
    "OneBitAdam": Meaning(later=(400, 6 * (64 + 4))),  # the leaves take 3 + 1 blocks of 512 signs
    "gradient_allreduce": Meaning(),
    "average=False": Meaning(total, off=4e-6),
    "bytegrad": Meaning(bytes=INT8_BYTES, off=INT8),
    "qadam": Meaning(later=(100, INT8_BYTES)),
    "decentralized": Meaning(),
    "lax.pmean": Meaning(),
    "lax.psum": Meaning(total, off=4e-6),
    "lax.pmax": Meaning(maximum, bytes=2 * 1584 * 4, off=0),  # the whole tree, in each of log2(4) rounds
    "lax.pmin": Meaning(minimum, bytes=2 * 1584 * 4, off=0),
    "optax.clip_by_global_norm(1.0)": Meaning(clip_mean),
    "optax.clip(0.1)": Meaning(clamp_mean),
    "optax.scale(0.5)": Meaning(halve_mean),
    "optax.scale_by_schedule(schedule)": Meaning(halve_mean),
    "optax.ema(0.5, debias=False)": Meaning(halve_mean),
    "optax.stateless(f)": Meaning(),
    "optax.apply_if_finite(..., 5)": Meaning(),
    # The vector dense, the matrix in half the bytes.
    "optax.multi_transform": Meaning(bytes=6 * (12 * 4 + 384 * 2), rounding=BF16),
}


def test_every_documented_pipeline_has_an_expected_result():
    assert set(pipelines()) == set(MEANINGS)


def gradients(step: int = 0) -> list[Tree]:
    return [{"fc.weight": batch(2 * step, r, 48, 32), "fc.bias": batch(2 * step + 1, r, 48)} for r in range(N)]


@pytest.mark.parametrize("name", MEANINGS)
def test_a_documented_pipeline_gives_the_expected_values_and_bytes(name: str):
    pipeline, meaning = pipelines()[name], MEANINGS[name]
    trees = gradients()
    run = pc.simulate(pipeline, trees)
    largest = max(float(leaf.abs().max()) for tree in trees for leaf in tree.values())
    magnitudes = mean([{path: leaf.abs() for path, leaf in tree.items()} for tree in trees])
    for path, expected in meaning.value(trees).items():
        bound = meaning.off * largest + meaning.rounding * magnitudes[path]
        assert bool(((run.trees[0][path].double() - expected).abs() <= bound).all())
        assert run.trees[0][path].dtype == torch.float32
    for other in run.trees:
        assert all(torch.equal(other[path], leaf) for path, leaf in run.trees[0].items())
    assert run.bytes == [meaning.bytes] * N


LATER = [key for key, meaning in MEANINGS.items() if meaning.later]


@pytest.mark.parametrize("name", LATER)
def test_piecewise_pipelines_compress_with_error_feedback_after_warmup(name: str):
    """After the warm-up, each step sends the expected bytes, and the residuals hold the whole compression error."""
    pipeline, meaning = pipelines()[name], MEANINGS[name]
    first_step, size = meaning.later or (0, 0)
    before = pc.simulate(pipeline, gradients(), [{**pipeline.init(gradients()[0]), "step": first_step - 1}] * N)
    assert before.bytes == [meaning.bytes] * N
    states: Any = before.states
    unsent = {path: torch.zeros(leaf.shape).double() for path, leaf in gradients()[0].items()}
    for step in range(1, 4):
        trees = gradients(step)
        run = pc.simulate(pipeline, trees, states)
        states = run.states
        assert run.bytes == [size] * N
        for path, input_sum in total(trees).items():
            unsent[path] += input_sum - N * run.trees[0][path].double()
    for path, expected in unsent.items():
        residual = sum(state["error_feedback"]["residual"][path].double() for state in states)
        assert float((residual - expected).abs().max()) <= 1e-4
        assert path == "fc.bias" or float(expected.abs().max()) > 0.01, "it loses nothing here"


def test_nonfinite_gradients_give_zeros_until_patience_is_exceeded():
    pipeline = pipelines()["optax.apply_if_finite(..., 5)"]
    bad = gradients()
    bad[2]["fc.bias"][3] = torch.inf
    states: Any = None
    for _ in range(5):
        run = pc.simulate(pipeline, bad, states)
        states = run.states
        assert all(not leaf.any() for tree in run.trees for leaf in tree.values())
    with pytest.raises(pc.NonFiniteError, match="6 steps in a row"):
        pc.simulate(pipeline, bad, states)


# Side by side with torch's hooks, on two ranks ------------------------------------------------------------------------


class Net(nn.Module):
    """A model with a matrix and a vector parameter, whose gradients equal the inputs of `forward`."""

    def __init__(self) -> None:
        super().__init__()
        self.matrix = nn.Parameter(batch(90, 0, 24, 16))
        self.vector = nn.Parameter(batch(91, 0, 33))

    def forward(self, matrix: Tensor, vector: Tensor) -> Tensor:
        return (self.matrix * matrix).sum() + (self.vector * vector).sum()


def build_ddp_pair(torchs: Callable[..., Any], state: object, pipeline: pc.Pipeline) -> tuple[Any, Any]:
    """Return two DDP models: one with torch's hook, and one with `pipeline` as its hook."""
    theirs, ours = DistributedDataParallel(Net()), DistributedDataParallel(Net())
    theirs.register_comm_hook(state, torchs)
    ours.register_comm_hook(None, pc.as_ddp_hook(pipeline, ours))
    return theirs, ours


SAME_BITS = {
    "allreduce_hook": (default_hooks.allreduce_hook, "allreduce_hook"),
    "fp16_compress_hook": (default_hooks.fp16_compress_hook, "fp16_compress_hook"),
    "wrapper": (default_hooks.fp16_compress_wrapper(default_hooks.allreduce_hook), "fp16_compress_hook"),
}


@on_ranks(2, which=SAME_BITS)
def test_allreduce_and_fp16_pipelines_match_torch_hooks_bitwise(rank: int, n: int, which: str):
    hook, name = SAME_BITS[which]
    pipeline = pipelines()[name]
    if name == "fp16_compress_hook":  # its row promises bitwise identical results with this reducer
        pipeline = pc.parse(repr(pipeline).replace("average()", "all_reduce()"))
    theirs, ours = build_ddp_pair(hook, None, pipeline)
    for step in range(3):
        for ddp in (theirs, ours):
            ddp.zero_grad()
            ddp(batch(step, rank, 24, 16), batch(50 + step, rank, 33)).backward()
        for p, q in zip(theirs.parameters(), ours.parameters(), strict=True):
            assert torch.equal(p.grad, q.grad), f"step {step}: off by {(p.grad - q.grad).abs().max()}"
    exact = (batch(2, 0, 24, 16) + batch(2, 1, 24, 16)) / 2
    assert torch.equal(ours.module.matrix.grad, exact) == (which == "allreduce_hook")


@on_ranks(2)
def test_power_sgd_matches_the_torch_hook(rank: int, n: int):
    """Check that the documented PowerSGD pipeline and torch's `powerSGD_hook` both return the mean gradient.

    Each local gradient has matrix rank 2, so a rank-4 approximation of the mean is exact for any random initialization.
    """
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
    theirs, ours = build_ddp_pair(powerSGD_hook.powerSGD_hook, state, pipelines()["powerSGD_hook"])

    def make_low_rank_gradient(step: int, each: int) -> Tensor:
        return batch(step, each, 24, 2) @ batch(20 + step, each, 2, 16)

    for step in range(4):  # rounding grows with each power iteration, in both alike
        for ddp in (theirs, ours):
            ddp.zero_grad()
            ddp(make_low_rank_gradient(step, rank), batch(50 + step, rank, 33)).backward()
        exact = (make_low_rank_gradient(step, 0) + make_low_rank_gradient(step, 1)) / 2
        for ddp in (theirs, ours):
            assert float((ddp.module.matrix.grad - exact).abs().max()) <= 1e-3
        if step < 2:
            assert torch.equal(theirs.module.matrix.grad, ours.module.matrix.grad)
        # Torch's residual of a vector is its rank's distance from the mean, which cancels out but for rounding.
        torch.testing.assert_close(theirs.module.vector.grad, ours.module.vector.grad, rtol=0, atol=1e-6)


@on_ranks(2, steps=(2, 3, 5, 6))
def test_the_post_local_sgd_loop_matches_the_torch_hook(rank: int, n: int, steps: int):
    """Compare the parameters just before and just after each of the first two averaging steps."""
    theirs, ours = DistributedDataParallel(Net()), Net()
    theirs.register_comm_hook(
        PostLocalSGDState(None, None, start_localSGD_iter=2, post_local_gradient_allreduce=False), post_localSGD_hook
    )
    averager = PeriodicModelAverager(period=3, warmup_steps=2)
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.1) for model in (theirs, ours)]

    def loss(step: int) -> Callable[[nn.Module], Tensor]:
        return lambda model: model(batch(step, rank, 24, 16), batch(50 + step, rank, 33)).square()

    for step in range(steps):
        optimizers[0].zero_grad()
        loss(step)(theirs).backward()
        optimizers[0].step()
        averager.average_parameters(theirs.parameters())
    page()["post_local_sgd"](ours, optimizers[1], [loss(step) for step in range(steps)], start=2, period=3)
    for p, q in zip(theirs.parameters(), ours.parameters(), strict=True):
        torch.testing.assert_close(p, q, rtol=1e-5, atol=1e-5)
    replicas: list[Any] = [None] * n
    dist.all_gather_object(replicas, ours.matrix.detach())
    assert torch.equal(replicas[0], replicas[1]) == (steps != 5)


@on_ranks(2)
def test_torch_bf16_and_quantization_hooks_raise_on_cpu_as_documented(rank: int, n: int):
    if torch.version.cuda is None and torch.version.hip is None:
        with pytest.raises(TypeError, match="BF16 all reduce communication hook required"):
            DistributedDataParallel(Net()).register_comm_hook(None, default_hooks.bf16_compress_hook)
    if torch.__version__ >= (2, 16):
        return
    for hook in (quantization_hooks.quantization_pertensor_hook, quantization_hooks.quantization_perchannel_hook):
        ddp = DistributedDataParallel(Net())
        ddp.register_comm_hook(None, hook)
        with pytest.raises(RuntimeError, match="IndexError"):
            ddp(batch(0, rank, 24, 16), batch(50, rank, 33)).backward()
