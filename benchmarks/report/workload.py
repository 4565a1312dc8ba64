"""The training job that the report times: a GPT-2 in plain torch, with AdamW and mixed precision."""

from __future__ import annotations

import copy
import functools
from dataclasses import dataclass
from typing import NamedTuple

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

import ptcollect as pc
from benchmarks.report.contenders import Contender


class Size(NamedTuple):
    width: int
    layers: int
    vocabulary: int = 50304  # GPT-2's, padded for tensor cores
    context: int = 1024


SIZES = {
    "tiny": Size(16, 1, 64, 16),
    "mini": Size(256, 4, 8192, 128),
    "gpt2": Size(768, 12),
    "gpt2-medium": Size(1024, 24),
    "gpt2-large": Size(1280, 36),
}
DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16, "fp32": torch.float32}
_HEAD_WIDTH = 64
_LOSS_SCALE = 1024.0  # the default overflows at first, and the skipped steps would be timed


@dataclass(frozen=True)
class Workload:
    size: str
    tokens: int
    """The tokens of each rank in a step, at most."""
    precision: str
    repetitions: int

    @property
    def batch_shape(self) -> tuple[int, int]:
        """The number of sequences, and their length."""
        sequences = -(-self.tokens // SIZES[self.size].context)
        return sequences, self.tokens // sequences

    @property
    def is_tiny(self) -> bool:
        """Whether this run is a rehearsal, in which the parts without the model are tiny too."""
        return self.size == "tiny"

    @property
    def vector_bytes(self) -> int:
        """The size of the float32 vector on which the kernels are compared with a copy and with other quantizers."""
        return 16 << 10 if self.is_tiny else 256 << 20

    def count_params(self) -> int:
        return _count_params(self.size)


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.heads = max(width // _HEAD_WIDTH, 1)
        self.qkv = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.projection = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Tensor:
        query, key, value = self.qkv(x).unflatten(2, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.projection(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class Transformer(nn.Module):
    """A decoder with tied embeddings, which returns its loss."""

    def __init__(self, size: Size) -> None:
        super().__init__()
        self.embedding = nn.Parameter(torch.empty(size.vocabulary, size.width).uniform_(-0.03, 0.03))
        self.positions = nn.Parameter(torch.empty(size.context, size.width).uniform_(-0.03, 0.03))
        self.blocks = nn.Sequential(*(Block(size.width) for _ in range(size.layers)), nn.LayerNorm(size.width))

    def forward(self, tokens: Tensor) -> Tensor:
        inputs, targets = tokens[:, :-1], tokens[:, 1:]
        hidden = self.blocks(F.embedding(inputs, self.embedding) + self.positions[: inputs.shape[1]])
        return F.cross_entropy(F.linear(hidden, self.embedding).flatten(0, 1), targets.flatten())


@functools.cache
def _count_params(size: str) -> int:
    with torch.device("meta"):
        return sum(param.numel() for param in Transformer(SIZES[size]).parameters())


@functools.cache
def build_model(size: str) -> Transformer:
    """Return the initial model. It is drawn on the CPU, because different GPUs draw different values from one seed."""
    torch.default_generator.manual_seed(0)
    return Transformer(SIZES[size])


def _wrap_in_ddp(model: nn.Module, hook: str) -> nn.parallel.DistributedDataParallel:
    """Wrap `model` with torch's hook of that name. Unlike the other benchmarks' wrapper, this works on torch 2.6."""
    one_bucket = hook == "powersgd" and dist.get_backend() == "gloo"  # with several, that hook hangs on gloo
    ddp = nn.parallel.DistributedDataParallel(
        model, gradient_as_bucket_view=True, bucket_cap_mb=10_000 if one_bucket else None
    )
    if hook == "fp16":
        ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif hook == "stock_bf16":  # it runs on gloo, but torch's CPU build rejects a hook of that name
        ddp.register_comm_hook(None, lambda state, bucket: default_hooks.bf16_compress_hook(state, bucket))  # noqa: PLW0108
    elif hook == "powersgd":
        ddp.register_comm_hook(powerSGD_hook.PowerSGDState(None, 4, start_powerSGD_iter=2), powerSGD_hook.powerSGD_hook)
    return ddp


class Training:
    """One rank's model, optimizer and data. Without a contender, the gradients are not synchronized."""

    def __init__(self, workload: Workload, contender: Contender | None, device: torch.device) -> None:
        self.workload, self.device = workload, device
        self.generator = torch.Generator().manual_seed(1 + dist.get_rank())
        self.model: nn.Module = copy.deepcopy(build_model(workload.size)).to(device)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4, fused=True)
        self.scaler = torch.amp.GradScaler(device.type, _LOSS_SCALE, enabled=workload.precision == "fp16")
        if contender is None:
            return
        self.model = _wrap_in_ddp(self.model, contender.torch_hook)
        loss_scale = self.scaler if self.scaler.is_enabled() else None
        if isinstance(contender.pipeline, str):
            pc.attach(contender.pipeline, self.model, self.optimizer, loss_scale=loss_scale)
        elif contender.pipeline is not None:
            self.model.register_comm_hook(None, pc.as_ddp_hook(contender.pipeline, self.model, loss_scale=loss_scale))

    def draw_batch(self) -> Tensor:
        """Return random tokens, which differ by rank and by step."""
        sequences, length = self.workload.batch_shape
        vocabulary = SIZES[self.workload.size].vocabulary
        return torch.randint(vocabulary, (sequences, length + 1), generator=self.generator).to(self.device)

    def compute_gradients(self, batch: Tensor) -> Tensor:
        """Run forward and backward, and return the loss."""
        self.optimizer.zero_grad()
        dtype = DTYPES[self.workload.precision]
        with torch.autocast(self.device.type, dtype, enabled=dtype != torch.float32):
            loss = self.model(batch)
        self.scaler.scale(loss).backward()
        return loss.detach()

    def update_weights(self) -> None:
        self.scaler.step(self.optimizer)
        self.scaler.update()
