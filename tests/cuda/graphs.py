"""Captures work in a CUDA graph, and trains with parts of each step replayed."""

import warnings

import torch
import torch.distributed as dist

import ptcollect as pc
from tests.cuda.training import build_model, build_sgd, compute_loss, gather_weights, make_batch, wrap_model

WARMUP_STEPS = 11  # DDP needs these before a capture
STEPS = WARMUP_STEPS + 3


def capture_graph(function):
    """Return a graph of ``function()``, and its result. The current stream is captured, unless it is the default."""
    graph, stream = torch.cuda.CUDAGraph(), torch.cuda.current_stream()
    with torch.cuda.graph(graph, stream=None if stream == torch.cuda.default_stream() else stream):
        result = function()
    return graph, result


def train_with_graph(wrapper, pipeline, captured, **options):
    """Train a new model, and return its weights.

    Args:
        wrapper: "plain" or "ddp".
        pipeline: the pipeline to attach, with `options`.
        captured: "nothing"; "backward" for forward and backward; "step" for these and the optimizer; "callable" for
            ``make_graphed_callables``; or "compiled" for the CUDA graphs of ``torch.compile``.
        **options: more arguments of `attach`.
    """
    rank, model = dist.get_rank(), build_model().cuda()
    x = make_batch(rank, 0).cuda()
    if captured == "callable":
        warnings.filterwarnings("ignore", "The AccumulateGrad node's stream")  # it warms up in a stream of its own
        model = torch.cuda.make_graphed_callables(model, (x.clone(),))
    if captured == "compiled":
        warnings.filterwarnings("ignore", "The CUDA Graph is empty")  # torch captures one to create its pool
        model = torch.compile(model, backend="cudagraphs")  # on 2.6, `model.compile` skips a Sequential
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        model = wrap_model(wrapper, model)
        optimizer, graph = build_sgd(model), None
        handle = pc.attach(pipeline, model, optimizer, **options)

        def run_step():
            optimizer.zero_grad()
            compute_loss(model, x).backward()
            if captured == "step":
                optimizer.step()

        for step in range(STEPS):
            x.copy_(make_batch(rank, step))
            if step == WARMUP_STEPS and captured in ("backward", "step"):
                graph, _ = capture_graph(run_step)
            (run_step if graph is None else graph.replay)()
            if captured != "step":
                optimizer.step()
        handle.finish()
        handle.remove()
        return gather_weights(model)
