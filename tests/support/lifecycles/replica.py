"""One rank's model, optimizers and rank-local training events, shared by the reference and the run under test."""

from __future__ import annotations

import copy
import zlib
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.nn.utils import prune

from tests.support.lifecycles.program import Event, Setup

INPUTS, HIDDEN, OUTPUTS, BATCH = 4, 6, 2, 4
_OPTIMIZERS = {
    "sgd": partial(torch.optim.SGD, lr=0.1),
    "momentum": partial(torch.optim.SGD, lr=0.1, momentum=0.5),
    "adam": partial(torch.optim.Adam, lr=0.03, eps=1e-2),  # a small eps amplifies rounding errors in small gradients
}


class Model(nn.Module):
    def __init__(self, setup: Setup) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(INPUTS) if setup.wrapper == "tensor_parallel" else nn.Identity()
        self.encoder = nn.Linear(INPUTS, HIDDEN)
        self.head = nn.Linear(HIDDEN, OUTPUTS)
        self.new_layers = nn.Sequential()
        self.teacher = nn.Linear(INPUTS, HIDDEN).requires_grad_(False) if setup.teacher else None

    def forward(self, x: Tensor) -> Tensor:
        if self.encoder is not None:  # a pipeline stage has one of the two layers
            x = self.encoder(self.norm(x)).tanh()
        return x if self.head is None else self.new_layers(self.head(x))


def gather_tensor(tensor: Tensor) -> Tensor:
    """Return a copy of the whole tensor."""
    tensor = tensor.detach()
    if isinstance(tensor, DTensor):
        tensor = tensor.to_local() if tensor.device_mesh.size() == 1 else tensor.full_tensor()
    return tensor.clone()


def shard_tensor(tensor: Tensor, like: Tensor) -> Tensor:
    """Return a copy of `tensor` that is sharded as `like` is."""
    if isinstance(like, DTensor) and tensor.ndim:
        return distribute_tensor(tensor.clone(), like.device_mesh, like.placements, src_data_rank=None)
    return tensor.clone()


class Replica:
    """One rank's model and optimizers. `wrap` shards or wraps the model, and returns the module to call."""

    def __init__(self, setup: Setup, rank: int, seed: int, wrap: Callable[[Model], nn.Module] = lambda x: x) -> None:
        self.setup, self.rank, self.seed = setup, rank, seed
        self.rows = slice(None)
        """The part of each batch that this process trains on."""
        torch.default_generator.manual_seed(seed)
        self.model = Model(setup)
        for name in setup.ignored:
            self.model.get_parameter(name).detach().add_(0.1 * rank)
        if setup.has_new_layer:
            self.model.new_layers.append(nn.Linear(OUTPUTS, OUTPUTS))
        if setup.pruned == "before_attach":
            self.prune()
        self.wrapped = wrap(self.model)
        self.replace_optimizer()

    def apply_event(self, event: Event, setup: Setup, seed: int) -> None:
        """Perform the rank-local work of a training event by calling the method named ``event.name``, if it exists."""
        self.setup, self.seed = setup, seed
        if hasattr(self, event.name):
            getattr(self, event.name)(**event.arguments)

    def list_parameters(self) -> dict[str, Tensor]:
        """Return the model's parameters as a dict sorted by name.

        The ``_orig`` suffix that pruning adds is removed, so that pruning changes neither the names nor their order.
        """
        return dict(sorted((name.removesuffix("_orig"), param) for name, param in self.model.named_parameters()))

    def read_weights(self) -> dict[str, np.ndarray]:
        return {name: gather_tensor(param).numpy() for name, param in self.list_parameters().items()}

    def draw_batch(self, index: int = 0) -> tuple[Tensor, Tensor]:
        generator = torch.Generator().manual_seed((self.seed * 100 + index) * 10 + self.rank)
        return torch.randn(BATCH, INPUTS, generator=generator), torch.randn(BATCH, OUTPUTS, generator=generator)

    def compute_gradients(
        self, batches: int, factor: float, no_sync: Callable[[], AbstractContextManager[Any]] = nullcontext
    ) -> None:
        self.model.zero_grad()
        for index in range(batches):
            x, y = (each[self.rows] for each in self.draw_batch(index))
            with no_sync() if index < batches - 1 else nullcontext():
                (nn.functional.mse_loss(self.wrapped(x), y) * (factor / batches)).backward()

    def step_optimizers(self) -> None:
        for optimizer in self.optimizers[:: -1 if self.setup.layout == "two_reversed" else 1]:
            optimizer.step()

    def save_state(self) -> dict[str, Any]:
        """Return copies of the state dicts of the model and the optimizers, with whole tensors."""
        optimizers = [optimizer.state_dict() for optimizer in self.optimizers]
        for saved in optimizers:
            saved["state"] = {i: {key: gather_tensor(x) for key, x in own.items()} for i, own in saved["state"].items()}
        model = {name: gather_tensor(x) for name, x in self.model.state_dict().items()}
        return {"model": model, "optimizers": optimizers}

    def load_model(self, state: dict[str, Tensor]) -> None:
        self.model.load_state_dict({name: shard_tensor(state[name], x) for name, x in self.model.state_dict().items()})

    def load_optimizers(self, states: list[dict[str, Any]]) -> None:
        for optimizer, saved in zip(self.optimizers, states, strict=True):
            params = [param for group in optimizer.param_groups for param in group["params"]]
            state = {
                i: {key: shard_tensor(x, params[i]) for key, x in own.items()} for i, own in saved["state"].items()
            }
            optimizer.load_state_dict({"state": state, "param_groups": copy.deepcopy(saved["param_groups"])})

    def load_state(self, state: dict[str, Any]) -> None:
        self.load_model(state["model"])
        self.load_optimizers(state["optimizers"])

    def _draw_weights(self) -> dict[str, Tensor]:
        """Return a state dict of new random weights. Only parameters that DDP ignores differ between ranks."""
        state = dict(self.model.named_buffers())
        for name, param in self.model.named_parameters():
            # Seeded by name, because a pipeline stage has only some of the parameters.
            generator = torch.Generator().manual_seed(self.seed + zlib.crc32(name.encode()))
            offset = 0.1 * self.rank * (name in self.setup.ignored)
            state[name] = 0.3 * torch.randn(param.shape, generator=generator) + offset
        return state

    # Events.

    def replace_optimizer(self) -> None:
        trained = {name: param for name, param in self.list_parameters().items() if param.requires_grad}
        params = [param for name, param in trained.items() if not name.startswith("new_layers")]
        parts = [params] if self.setup.layout == "one" else [params[: len(params) // 2], params[len(params) // 2 :]]
        self.optimizers = [_OPTIMIZERS[self.setup.optimizer](part, foreach=False) for part in parts]
        for layer in self.model.new_layers:
            self.optimizers[0].add_param_group({"params": list(layer.parameters())})

    def add_layer(self) -> None:
        torch.default_generator.manual_seed(self.seed * 10 + self.rank)
        self.model.new_layers.append(layer := nn.Linear(OUTPUTS, OUTPUTS))
        self.optimizers[0].add_param_group({"params": list(layer.parameters())})

    def discard(self, passes: int) -> None:
        """Run backward passes outside of ``no_sync``, and clear their gradients."""
        self.model.zero_grad()
        for index in range(passes):
            (10 * self.wrapped(self.draw_batch(index)[0]).sum()).backward()
        self.model.zero_grad()

    def schedule(self) -> None:
        for optimizer in self.optimizers:
            for group in optimizer.param_groups:
                group["lr"] *= np.cos(0.5)  # the learning rate becomes a numpy scalar

    def load_weights(self) -> None:
        self.load_model(self._draw_weights())

    def reset_weights(self) -> None:
        # By chance, new random values may keep most of the few signs of so small a matrix.
        state = self._draw_weights()
        self._copy_weights(state | {name: 0 * x for name, x in state.items() if name.startswith("encoder.weight")})

    def prune(self) -> None:
        # A fixed mask, because one chosen by magnitude would differ between replicas in mid-round.
        prune.custom_from_mask(self.model.encoder, "weight", torch.arange(HIDDEN * INPUTS).view(HIDDEN, INPUTS) % 3 > 0)

    @torch.no_grad()
    def evaluate(self) -> None:
        self.wrapped(self.draw_batch()[0])

    @torch.no_grad()
    def clip_weights(self) -> None:
        for param in self.model.parameters():
            if param.requires_grad:
                param.clamp_(-0.3, 0.3)

    @torch.no_grad()
    def update_teacher(self) -> None:
        params = self.list_parameters()
        for name in ("weight", "bias"):
            params[f"teacher.{name}"].lerp_(params[f"encoder.{name}"], 0.5)

    def swap_weights(self, by: str) -> None:
        """Temporarily load random weights, evaluate the model, and restore the trained weights.

        This imitates evaluation with an exponential moving average of the weights.
        """
        load = self.load_model if by == "load_state_dict" else self._copy_weights
        backup = {name: gather_tensor(x) for name, x in self.model.state_dict().items()}
        load(self._draw_weights())
        self.evaluate()
        load(backup)

    @torch.no_grad()
    def _copy_weights(self, state: dict[str, Tensor]) -> None:
        for name, param in self.model.named_parameters():
            param.copy_(shard_tensor(state[name], param))
