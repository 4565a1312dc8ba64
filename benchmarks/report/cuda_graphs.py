"""The part "graphs": training whose steps are replays of a CUDA graph, beside the same training in float64."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

import ptcollect as pc
from benchmarks.report.contenders import CONTENDERS
from benchmarks.report.results import Verdict
from benchmarks.report.runner import PartRun
from benchmarks.report.verdicts import judge_kernels, judge_tensors

_WARMUP_STEPS = 11  # DDP needs these before a capture
_REPLAYS = 3
_WIDTH = 24
_LEARNING_RATE = 0.1
_FLOAT32_ERROR = 1e-3  # the change of a weight is much smaller than the weight, which is rounded in each step


def check_graphs(run: PartRun) -> None:
    for use, name in (("DDP", "sqrt8"), ("plain", "sqrt8"), ("plain", "dense")):
        run.check(f"{use}, {CONTENDERS[name].title}", _check_replays, use, name)
    run.check("kernels in use", judge_kernels)


def _check_replays(use: str, name: str, device: torch.device) -> Verdict:
    """Compare the change of the weights in the replays alone, so that the eager steps cannot hide an error."""
    shape = (_WARMUP_STEPS + _REPLAYS, dist.get_world_size(), 8, _WIDTH)
    batches = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    side_stream = torch.cuda.Stream()  # DDP must be built and warmed up in one
    with torch.cuda.stream(side_stream):
        before, after = _train_with_graph(use, name, batches[:, dist.get_rank()].to(device))
    expected = _train_in_float64(before, batches[_WARMUP_STEPS:].flatten(1, 2))
    bound = max(CONTENDERS[name].max_error, _FLOAT32_ERROR)
    return judge_tensors([(after - before).to(device)], [(expected - before).to(device)], bound, device)


def _train_with_graph(use: str, name: str, batches: Tensor) -> tuple[Tensor, Tensor]:
    """Return the weights before and after the replays."""
    model = _build_model().to(batches.device)
    if use == "DDP":
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=_LEARNING_RATE)
    handle = pc.attach(name, model, optimizer)
    inputs = torch.empty_like(batches[0])  # a graph reads from fixed addresses
    for batch in batches[:_WARMUP_STEPS]:
        _take_step(model, optimizer, inputs.copy_(batch))
    before = _read_weights(model)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=torch.cuda.current_stream(), capture_error_mode="thread_local"):
        _take_step(model, optimizer, inputs)
    for batch in batches[_WARMUP_STEPS:]:
        inputs.copy_(batch)
        graph.replay()
    after = _read_weights(model)
    del graph  # NCCL cannot close a communicator while a graph uses it
    handle.remove()
    return before, after


def _train_in_float64(weights: Tensor, batches: Tensor) -> Tensor:
    model = _build_model().double()
    nn.utils.vector_to_parameters(weights.clone(), model.parameters())
    optimizer = torch.optim.SGD(model.parameters(), lr=_LEARNING_RATE)
    for batch in batches:
        _take_step(model, optimizer, batch.double())
    return _read_weights(model)


def _build_model() -> nn.Module:
    torch.default_generator.manual_seed(0)
    return nn.Sequential(*(nn.Sequential(nn.Linear(_WIDTH, _WIDTH), nn.Tanh()) for _ in range(3)))


def _take_step(model: nn.Module, optimizer: torch.optim.Optimizer, inputs: Tensor) -> None:
    optimizer.zero_grad()
    (model(inputs) - inputs.flip(1)).square().mean().backward()
    optimizer.step()


def _read_weights(model: nn.Module) -> Tensor:
    return parameters_to_vector(model.parameters()).detach().cpu().double()
