"""Generates random training loops, and runs them with plain DDP or with ptcollect to compare the gradients."""

from __future__ import annotations

import copy
import io
import warnings
from contextlib import nullcontext
from dataclasses import dataclass

import torch
from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import ptcollect as pc

BLOCKS, WIDTH = 3, 4
HOOKS = ("hook", "hook on the module", "attach to DDP", "hook without names")
EXACT = (
    "chain(bucketize(200), ring_reduce())",
    "chain(bucketize(), all_reduce())",
    "chain(bucketize(), all_to_all_avg())",
)
LOSSY = 'chain(error_feedback(), bucketize(200), compress("int4"), ring_reduce())'


@dataclass(frozen=True)
class Pass:
    blocks: tuple[list[int], ...]  # for each rank, in the order of use
    no_sync: bool


@dataclass(frozen=True)
class Step:
    passes: list[Pass]
    frozen: tuple[int | None, ...]  # a block for each rank
    clips: bool
    zeroing: str
    afterwards: str


@dataclass(frozen=True)
class Program:
    pipeline: str
    hook: str
    check: str
    ddp_options: dict
    dtypes: list[torch.dtype]
    tied: bool
    sparse: bool
    frozen_bias: bool
    reentrant: bool | None  # None: no activation checkpoints
    steps: list[Step]


@st.composite
def programs(draw, ranks):
    """Draw a random training program that is valid under plain DDP."""

    def pick(*values):
        return draw(st.sampled_from(values))

    graph, pipeline = pick("dynamic", "dynamic", "complete", "static"), pick(*EXACT, LOSSY)
    lossy, tied = pipeline == LOSSY, draw(st.booleans())
    some_blocks = st.lists(st.integers(0, BLOCKS - 1), max_size=3)
    blocks = {"dynamic": some_blocks, "complete": st.permutations(range(BLOCKS)), "static": st.just(draw(some_blocks))}

    def draw_step():
        # A lossy result depends on how often it is sent, and static_graph does not support no_sync at its start.
        count = 1 if lossy and graph == "static" else pick(1, 2, 3)
        skips = [graph != "static" and (lossy or draw(st.booleans())) for _ in range(count - 1)]
        return Step(
            passes=[Pass(tuple(draw(blocks[graph]) for _ in range(ranks)), skip) for skip in (*skips, False)],
            frozen=tuple(pick(None, 0, 1) if graph == "dynamic" else None for _ in range(ranks)),
            clips=draw(st.booleans()),
            zeroing="none" if lossy else pick("none", "in place", "through data", "not at all"),
            afterwards=pick("nothing", "evaluate", "copy", "save", "resume"),
        )

    return Program(
        pipeline=pipeline,
        hook=pick(*HOOKS[: 3 if lossy else 4]),
        check=pick("every_step", "first", "off"),
        ddp_options={
            "find_unused_parameters": graph == "dynamic",
            "static_graph": graph == "static",
            "gradient_as_bucket_view": draw(st.booleans()),
            "bucket_cap_mb": pick(25, 1e-4),
        },
        dtypes=[pick(torch.float32, torch.float32, torch.float64, torch.bfloat16, torch.float16) for _ in range(2)],
        tied=tied,
        sparse=graph != "static" and draw(st.booleans()),
        frozen_bias=draw(st.booleans()),
        reentrant=pick(None, False, graph == "static" or (graph == "complete" and not tied)),
        steps=[draw_step() for _ in range(pick(2, 3))],
    )


def draw_programs(count, ranks, number):
    drawn = []

    @seed(number)
    @settings(
        max_examples=count,
        database=None,
        deadline=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(programs(ranks))
    def collect(program):
        drawn.append(program)

    collect()
    return drawn


class Model(nn.Module):
    def __init__(self, program):
        super().__init__()
        torch.manual_seed(0)
        self.reentrant = program.reentrant
        self.words = nn.Embedding(6, WIDTH, sparse=program.sparse)
        self.blocks = nn.ModuleList(nn.Linear(WIDTH, WIDTH, dtype=program.dtypes[i % 2]) for i in range(BLOCKS))
        self.blocks[2].bias.requires_grad_(not program.frozen_bias)
        if program.tied:
            self.blocks[2].weight = self.blocks[0].weight
        if program.ddp_options["find_unused_parameters"]:  # DDP prints a warning if it finds none
            self.spare = nn.Parameter(torch.ones(()))

    def forward(self, words, blocks):
        x = self.words(words)
        for block in (self.blocks[i] for i in blocks):
            x = x.to(block.weight.dtype)
            x = block(x) if self.reentrant is None else checkpoint(block, x, use_reentrant=self.reentrant)
            x = x.tanh()
        return (x.float() - 0.5).square().sum()


class Run:
    """A model whose gradients are synchronized by the named ptcollect adapter, or by plain DDP."""

    def __init__(self, program, adapter, saved=None):
        self.adapter, self.check, self.pipeline = adapter, program.check, pc.parse(program.pipeline)
        self.module = self.model = Model(program)
        self.handle, self.state, self.no_sync = None, saved, nullcontext
        if "DDP" in adapter or "hook" in adapter:
            self.model = DistributedDataParallel(self.module, init_sync=False, **program.ddp_options)
            self.no_sync = self.model.no_sync
        if "hook" in adapter:
            names = {"hook": self.model, "hook on the module": self.module}.get(adapter)
            self.handle = pc.as_ddp_hook(self.pipeline, names, check=self.check)
            self.model.register_comm_hook(None, self.handle)
        elif adapter == "overlap" or "attach" in adapter:
            make = pc.overlap if adapter == "overlap" else pc.attach
            self.handle = self.module.handle = make(self.pipeline, self.model, check=self.check, replicas="trust")
            self.no_sync = self.handle.no_sync
        if saved:
            self.handle.load_state_dict(saved)

    def compute_gradients(self, step, rank, generator):
        frozen = nn.Module() if step.frozen[rank] is None else self.module.blocks[step.frozen[rank]]
        frozen.requires_grad_(False)
        for each in step.passes:
            with self.no_sync() if each.no_sync else nullcontext():
                self.model(torch.randint(6, (3,), generator=generator), each.blocks[rank]).backward()
        if self.adapter == "overlap":
            self.handle.wait()
        frozen.requires_grad_(True)  # sync_grads takes the parameters that require a gradient when it is called
        if self.adapter == "sync_grads":
            self.state = pc.sync_grads(self.pipeline, self.model, self.state, check=self.check)


def run_program(program, adapter, rank):
    """Run the training loop `program` with the synchronization method `adapter`, and return each step's gradients.

    The weight updates do not depend on the gradients, so rounding differences between methods do not accumulate.
    """
    run, history, generator = Run(program, adapter), [], torch.Generator().manual_seed(rank)
    for step in program.steps:
        run.compute_gradients(step, rank, generator)
        params = dict(run.module.named_parameters())
        dense = [param for param in params.values() if param.grad is not None and not param.grad.is_sparse]
        if step.clips and dense:
            nn.utils.clip_grad_norm_(dense, 1.0)
        history.append({name: param.grad.clone() for name, param in params.items() if param.grad is not None})
        for param in params.values():
            param.detach().mul_(0.9)
        if step.zeroing == "through data":
            for param in dense:
                param.grad.data.zero_()
        elif step.zeroing != "not at all":
            run.model.zero_grad(set_to_none=step.zeroing == "none")
        if step.afterwards == "evaluate":
            with torch.no_grad():
                run.model(torch.arange(3), [])
        elif step.afterwards == "copy":
            copy.deepcopy(run.model)
        elif step.afterwards == "save":
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", ".* is pickled as None")  # the model holds its handle
                torch.save(run.model, io.BytesIO())
        elif step.afterwards == "resume" and run.handle is None:  # the references are not interrupted
            run.model.zero_grad()
        elif step.afterwards == "resume":
            file = io.BytesIO()
            torch.save((run.module.state_dict(), run.handle.state_dict()), file)
            weights, saved = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
            run = Run(program, adapter, saved)
            run.module.load_state_dict(weights)
    return history


def find_differences(program, rank):
    """Run the training loop `program` with each synchronization method, and return a message per wrong gradient.

    A lossless pipeline must match plain DDP up to rounding. A lossy pipeline must match `sync_grads` bitwise.
    """
    lossy = program.pipeline == LOSSY
    expected = run_program(program, "sync_grads" if lossy else "plain DDP", rank)
    differences = []
    for adapter in (program.hook, "sync_grads", "overlap", "attach"):
        if lossy and adapter == "sync_grads":
            continue
        clipped = False
        for index, (got, wanted) in enumerate(zip(run_program(program, adapter, rank), expected, strict=True)):
            clipped |= program.steps[index].clips  # the norm spreads the rounding of the narrowest dtype
            for name in sorted(got.keys() | wanted.keys()):
                a, b = got.get(name), wanted.get(name)
                if a is not None and b is not None and (a.layout, a.dtype) == (b.layout, b.dtype):
                    dtypes = [torch.float32, *program.dtypes] if clipped else [a.dtype]
                    eps = 0 if lossy else max(torch.finfo(dtype).eps for dtype in dtypes)
                    a, b = a.to_dense().double(), b.to_dense().double()
                    if (a - b).abs().max() <= 8 * eps * max(b.abs().max(), 1):
                        continue
                differences.append(f"{adapter}, step {index}, {name}: got {a}, expected {b}")
    return differences
