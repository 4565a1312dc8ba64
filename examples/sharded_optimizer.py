"""A sharded AdamW and Muon that averages the gradients itself, and compresses everything that it sends.

Copy `ShardedOptimizer` into your program, and use it in a custom loop, on a model without DDP. Each rank keeps the
optimizer state of only its shard: a slice of each flat parameter for AdamW, and whole matrices for Muon.

Usage:

    python sharded_optimizer.py                       # two CPU processes
    torchrun --nproc-per-node 4 sharded_optimizer.py  # on GPUs, if there is one per process
"""

import argparse
import os
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn

import ptcollect as pc

GATHERS_PER_STEP = 8  # each overlaps with the following updates, and costs a round trip
ADAMW_STATE = {"step", "residual", "exp_avg", "exp_avg_sq", "max_exp_avg_sq"}
MUON_STATE = {"step", "residual", "momentum_buffer"}
LR_FACTORS: dict[str, Callable[[int, int], float]] = {  # by Muon's adjust_lr_fn
    "original": lambda rows, columns: max(1, rows / columns) ** 0.5,
    "match_rms_adamw": lambda rows, columns: 0.2 * max(rows, columns) ** 0.5,
    "spectral_unclamped": lambda rows, columns: (rows / columns) ** 0.5,
}


def update_adamw(weights: Tensor, grad: Tensor, state: dict[str, Any], options: dict[str, Any]) -> None:
    """Take one step of AdamW on a slice of a parameter, in place."""
    beta1, beta2 = options["betas"]
    if "exp_avg" not in state:
        state.update(exp_avg=torch.zeros_like(weights), exp_avg_sq=torch.zeros_like(weights))
    state["exp_avg"].lerp_(grad, 1 - beta1)
    squares = state["exp_avg_sq"].mul_(beta2).addcmul_(grad, grad, value=1 - beta2)
    if options.get("amsgrad"):
        squares = state["max_exp_avg_sq"] = squares.maximum(state.get("max_exp_avg_sq", squares))
    denominator = squares.div(1 - beta2 ** state["step"]).sqrt_().add_(options["eps"])
    weights.mul_(1 - options["lr"] * options["weight_decay"])
    weights.addcdiv_(state["exp_avg"], denominator, value=-options["lr"] / (1 - beta1 ** state["step"]))


def update_muon(weights: Tensor, grad: Tensor, state: dict[str, Any], options: dict[str, Any]) -> None:
    """Take one step of Muon on a stack of whole matrices, in place. The options are those of `torch.optim.Muon`."""
    if "momentum_buffer" not in state:
        state["momentum_buffer"] = torch.zeros_like(weights)
    # OneCycleLR and CyclicLR add max_momentum, and cycle the first of the betas if an optimizer has those.
    momentum = options["betas"][0] if "max_momentum" in options else options["momentum"]
    average = state["momentum_buffer"].lerp_(grad, 1 - momentum)
    direction = grad.lerp(average, momentum) if options.get("nesterov", True) else average
    lr_factor = LR_FACTORS[options.get("adjust_lr_fn") or "original"](*weights.shape[1:])
    weights.mul_(1 - options["lr"] * options["weight_decay"])
    weights.sub_(orthogonalize(direction, options), alpha=options["lr"] * lr_factor)


def orthogonalize(matrices: Tensor, options: dict[str, Any]) -> Tensor:
    """Move the singular values of each matrix close to 1, with the Newton-Schulz iteration of Jordan et al. 2024."""
    is_tall = matrices.shape[1] > matrices.shape[2]
    x = matrices.mT if is_tall else matrices
    x = x / x.norm(dim=(1, 2), keepdim=True).clamp(min=options["eps"])
    x = x.bfloat16() if x.is_cuda else x  # most CPUs multiply float32 faster
    a, b, c = options.get("ns_coefficients", (3.4445, -4.775, 2.0315))
    for _ in range(options.get("ns_steps", 5)):
        gram = x @ x.mT
        x = a * x + (b * gram + c * gram @ gram) @ x
    return x.mT if is_tall else x


@dataclass
class Unit:
    """One tensor that is divided among the ranks: a flat parameter for AdamW, or a stack of matrices for Muon."""

    params: list[Tensor]
    options: dict[str, Any]

    def join(self, tensors: list[Tensor]) -> Tensor:
        """Return the unit's tensor, given one tensor for each parameter."""
        return torch.stack(tensors) if self.options["muon"] else tensors[0].flatten()

    def split(self, whole: Tensor) -> list[Tensor]:
        """Undo `join`."""
        return list(whole) if self.options["muon"] else [whole.view_as(self.params[0])]

    def cut_shard(self, tensors: list[Tensor]) -> Tensor:
        """Return this rank's shard of `join(tensors)`, without reading the matrices of other ranks."""
        if not self.options["muon"]:
            return pc.own_shard(self.join(tensors))
        rank = dist.get_rank() if dist.is_initialized() else 0
        return tensors[rank][None] if rank < len(tensors) else tensors[0].new_empty(0, *tensors[0].shape)

    def take_grad(self) -> Tensor:
        """Return the unit's gradient, and remove it from the parameters so that its memory can be reused."""
        grad = self.join([torch.zeros_like(param) if param.grad is None else param.grad for param in self.params])
        for param in self.params:
            param.grad = None
        return grad


class ShardedOptimizer(torch.optim.Optimizer):
    """AdamW, and Muon for the groups that set ``"muon"`` or ``"use_muon"``, with the state sharded over the ranks.

    The weights may be float32 or bfloat16. Each rank updates a float32 copy of its shard. Between steps it stores only
    the residual, the copy minus the weights, so the loop may clamp or load weights, if it does so on all ranks.
    All ranks must call the constructor, `add_param_group`, `step` and `state_dict`.

    It differs from torch's optimizers in these ways:

    - Only `step` averages the gradients, so accumulation sends nothing, and `max_norm` must replace `clip_grad_norm_`.
    - A trained parameter without a gradient counts as having zeros, so momentum and weight decay still apply.
    - It trains the parameters that require a gradient when it is created or loaded. The loop may freeze them between
      backward and `step`, as a GAN's may, if they have a gradient on all ranks. Unfreeze them before the next forward.
    - It broadcasts its own parameters. For others and for buffers, call ``pc.sync_params(pc.broadcast(), model)``.
    - All ranks skip an overflow, but each GradScaler keeps its own scale. Test ``grad_norm.isfinite()``, not the scale.
    - `state_dict` takes 12 bytes per AdamW parameter on every rank. For large models, pass ``rank0_only=True``, save
      on rank 0, and read with ``torch.load(path, mmap=True)``.
    - ``differentiable`` and coupled weight decay raise. ``foreach``, ``fused`` and ``capturable`` have no effect.

    Args:
        params: parameters, or groups with the options of torch's AdamW or Muon. All ranks start from rank 0's values.
        lr: the learning rate.
        betas: AdamW's decay rates.
        eps: the term that AdamW adds to its denominator.
        momentum: Muon's decay rate.
        weight_decay: the decoupled weight decay of both.
        max_norm: the bound on the norm of the averaged gradient; None or 0: no clipping.
        codec: compresses the gradients and the changes of the weights; None: no compression.
    """

    _step_supports_amp_scaling = True  # makes a GradScaler call `step` on all ranks, even if only one has overflowed

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 1e-3,
        *,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        momentum: float = 0.95,
        weight_decay: float = 0.01,
        max_norm: float | None = None,
        codec: pc.Codec | str | None = "sqrt8",
    ) -> None:
        defaults = {"lr": lr, "betas": betas, "eps": eps, "momentum": momentum, "weight_decay": weight_decay}
        self.units: list[Unit] = []
        super().__init__(params, defaults | {"muon": False})
        buckets = pc.bucketize(device_cap="64MiB")  # on GPUs, the cap bounds the working memory
        wire = buckets if codec is None else pc.chain(buckets, pc.compress(codec))
        self.scatter, self.gather = wire(pc.reduce_scatter()), wire(pc.gather_shards())
        self.max_norm = max_norm
        self.grad_norm: Tensor | None = None
        """The norm of the last averaged gradient before clipping. If it is not finite, that step was skipped."""

    def __getstate__(self) -> dict[str, Any]:
        names = ("units", "scatter", "gather", "max_norm", "grad_norm")
        return super().__getstate__() | {name: getattr(self, name) for name in names}

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group, and give its parameters the values of rank 0."""
        if param_group.get("muon") or param_group.get("use_muon"):
            param_group.update(muon=True, eps=param_group.get("eps", 1e-7))
        super().add_param_group(param_group)
        self.units += make_units(self.param_groups.pop())  # a rejected group must not stay
        self.param_groups.append(param_group)
        if dist.is_initialized():
            for param in param_group["params"]:
                weights = param.detach().contiguous()
                dist.broadcast(weights.view(-1).view(torch.uint8), src=0)  # backends lack some dtypes
                param.detach().copy_(weights)

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Average the gradients, update the weights, and set the gradients to None. An overflow skips the update."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        self._check_trained_params()
        if not self.units:  # all parameters are frozen
            self.grad_norm = torch.zeros(())
            return loss
        grads = deque(pc.own_shard(self.scatter(self._take_grads(), donate=True)))
        self.grad_norm = compute_global_norm(grads)
        if not self.grad_norm.isfinite():  # the only wait for the device
            return loss
        clip_factor = (self.max_norm / self.grad_norm).clamp(max=1.0) if self.max_norm else 1.0

        gathers = deque()
        for units in divide_units(self.units, GATHERS_PER_STEP):
            changes = [self._update_shard(unit, grads.popleft().float().mul_(clip_factor)) for unit in units]
            gathers.append((units, self.gather.start(changes, donate=True)))
        while gathers:
            units, pending = gathers.popleft()
            changes, _ = pending.wait()
            for unit, change in zip(units, changes, strict=True):
                self._apply_change(unit, change)
        return loss

    def _take_grads(self) -> list[Tensor]:
        grads = [unit.take_grad() for unit in self.units]
        if (scale := getattr(self, "grad_scale", None)) is not None:  # from a GradScaler; it may differ by rank
            for grad in grads:
                grad.div_(scale)
        return grads

    def _update_shard(self, unit: Unit, grad: Tensor) -> Tensor:
        """Update the float32 copy of this rank's shard, and return its padded difference from the weights."""
        weights = unit.join(unit.params)
        own_weights = pc.own_shard(weights)
        state = self.state[unit.params[0]]
        state["step"] = state.get("step", 0) + 1
        residual = state.pop("residual") if "residual" in state else torch.zeros_like(grad)
        master = state["master"] = residual.add_(own_weights)
        update = update_muon if unit.options["muon"] else update_adamw
        update(master, grad.neg_() if unit.options.get("maximize") else grad, state, unit.options)
        change = torch.sub(master, own_weights, out=grad)  # reuses the gradient's memory
        return pc.pad_shard(change.to(weights.dtype), like=weights)

    def _apply_change(self, unit: Unit, change: Tensor) -> None:
        """Add the gathered change to the weights, and keep what the codec or bfloat16 has lost for the next step."""
        for param, param_change in zip(unit.params, unit.split(change), strict=True):
            param.add_(param_change)
        state = self.state[unit.params[0]]
        state["residual"] = state.pop("master").sub_(unit.cut_shard(unit.params))

    def state_dict(self, *, rank0_only: bool = False) -> dict[str, Any]:
        """Return the whole state on the CPU, for any number of ranks. With `rank0_only`, other ranks get ``{}``."""
        rank = dist.get_rank() if dist.is_initialized() else 0
        keeps_state = rank == 0 or not rank0_only
        indices = {param: index for index, param in enumerate(self._list_params())}
        saved: defaultdict[int, dict[str, Any]] = defaultdict(dict)
        for unit in self.units:
            for key, value in self.state.get(unit.params[0], {}).items():
                values = [value] * len(unit.params)
                if isinstance(value, Tensor):
                    whole = pc.gather_shards()(pc.pad_shard(value, like=unit.join(unit.params)), donate=True)
                    values = unit.split(whole.cpu()) if keeps_state else values
                for param, param_value in zip(unit.params, values, strict=True):
                    saved[indices[param]][key] = param_value
        return super().state_dict() | {"state": dict(saved)} if keeps_state else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Copy this rank's shard of a result of `state_dict`, or of that of torch's AdamW or Muon."""
        sizes = [len(options["params"]) for options in self.param_groups]
        if sizes != [len(options["params"]) for options in state_dict.get("param_groups", [])]:
            raise ValueError(f"expected a checkpoint with parameter groups of the sizes {sizes}")
        groups, states = [], {}
        for own, saved in zip(self.param_groups, state_dict["param_groups"], strict=True):
            options = own | saved | {"muon": own["muon"] or saved.get("muon", False)}
            if "betas" not in saved and "max_momentum" in saved:  # a scheduler has cycled the momentum of torch's Muon
                options["betas"] = (saved["momentum"], own["betas"][1])
            make_units(options | {"params": own["params"]})  # raises before anything has changed
            groups.append(options)
            for param, key in zip(own["params"], saved["params"], strict=True):
                states[param] = state_dict["state"].get(key, {})
                check_state(states[param], param, options)
        super().load_state_dict({"param_groups": groups, "state": {}})  # it would cast the state to bfloat16
        self.units = [unit for options in self.param_groups for unit in make_units(options)]  # the groups are new
        for unit in self.units:
            saved = [states[param] for param in unit.params]
            state = self.state[unit.params[0]]
            for name, value in max(saved, key=len).items():  # a matrix that was frozen has no entries
                if name == "step":
                    state[name] = int(value)
                else:
                    zeros = value.new_zeros(()).expand_as(value)
                    shard = unit.cut_shard([entries.get(name, zeros) for entries in saved])
                    state[name] = shard.to(unit.params[0].device, torch.float32, copy=True)

    def _check_trained_params(self) -> None:
        params, expected = self._list_params(), {param for unit in self.units for param in unit.params}
        with_grads = {param for param in params if param.grad is not None}
        if with_grads and not expected:
            raise RuntimeError("all parameters were frozen when the optimizer was created or loaded; freeze them later")
        trained = {param for param in params if param.requires_grad} | (with_grads & expected)
        if trained != expected:
            raise RuntimeError("parameters were frozen or unfrozen; load the state_dict() into a new optimizer")

    def _list_params(self) -> list[Tensor]:
        return [param for options in self.param_groups for param in options["params"]]


def make_units(options: dict[str, Any]) -> list[Unit]:
    """Check a group, and return the units of its trained parameters. A stack has at most one matrix for each rank."""
    if options.get("differentiable"):
        raise ValueError("differentiable=True is not supported; remove it from the group")
    if options["weight_decay"] and not options.get("decoupled_weight_decay", True):
        raise ValueError("decoupled_weight_decay=False is not supported; remove it to get AdamW's decay")
    if options.get("adjust_lr_fn") not in (None, *LR_FACTORS):
        raise ValueError(f"expected an adjust_lr_fn in {list(LR_FACTORS)}, got {options['adjust_lr_fn']!r}")
    kinds = defaultdict(list)
    for param in filter(lambda param: param.requires_grad, options["params"]):
        if options["muon"] and param.ndim != 2:
            raise ValueError(f"Muon expects matrices, got the shape {tuple(param.shape)}; use AdamW for it")
        if param.dtype not in (torch.float32, torch.bfloat16, torch.float16):
            raise TypeError(f"the updates are computed in float32, but a parameter is {param.dtype}; convert it")
        kinds[param.shape, param.dtype].append(param)
    ranks = dist.get_world_size() if dist.is_initialized() else 1
    size = ranks if options["muon"] else 1
    return [Unit(params[i : i + size], options) for params in kinds.values() for i in range(0, len(params), size)]


def check_state(state: dict[str, Any], param: Tensor, options: dict[str, Any]) -> None:
    """Raise if the saved state of a parameter belongs to another algorithm or shape."""
    for name, value in state.items():
        if name not in (MUON_STATE if options["muon"] else ADAMW_STATE):
            raise ValueError(
                f"the checkpoint has {name} of another algorithm for a group with muon={options['muon']}; "
                "set muon or use_muon only for the groups whose saved state is Muon's"
            )
        if name != "step" and value.shape != param.shape:
            raise ValueError(f"expected {name} of the shape {tuple(param.shape)}, got {tuple(value.shape)}")


def compute_global_norm(shards: Iterable[Tensor]) -> Tensor:
    """Return the norm of the shards of all ranks. NaN or Inf in any of them makes it non-finite on all ranks."""
    norms = torch.stack([torch.linalg.vector_norm(shard, dtype=torch.float32) for shard in shards])
    total = norms.square().sum()
    if dist.is_initialized():
        dist.all_reduce(total)  # pc.all_reduce would create one more NCCL communicator
    return total.sqrt()


def divide_units(units: list[Unit], count: int) -> list[list[Unit]]:
    """Divide `units` into at most `count` consecutive lists with about equally many elements."""
    sizes = [len(unit.params) * unit.params[0].numel() for unit in units]
    parts, offset, total = defaultdict(list), 0, sum(sizes)
    for unit, size in zip(units, sizes, strict=True):
        parts[offset * count // total].append(unit)
        offset += size
    return list(parts.values())


# Muon's default momentum of 0.95 overshoots in a run as short as this one.
OPTIMIZER_OPTIONS = {"AdamW": {"lr": 0.01}, "Muon": {"muon": True, "lr": 0.1, "momentum": 0.7, "weight_decay": 0.1}}


def train(device: torch.device, optimizer_name: str, codec: str | None) -> None:
    """Train a small regression model on this rank's data."""
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(16, 32, bias=False),  # Muon accepts only matrices
        nn.ReLU(),
        nn.Linear(32, 32, bias=False),
        nn.ReLU(),
        nn.Linear(32, 1, bias=False),
    ).to(device)
    optimizer = ShardedOptimizer([{"params": model.parameters(), **OPTIMIZER_OPTIONS[optimizer_name]}], codec=codec)

    torch.manual_seed(1 + rank)  # different data on every rank
    for step in range(1, 41):
        inputs = torch.randn(32, 16).to(device)
        targets = inputs.sum(dim=1, keepdim=True)
        loss = F.mse_loss(model(inputs), targets)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()

        if step % 10 == 0:
            metrics = pc.average()({"loss": loss.item()})
            if rank == 0:
                print(f"step {step}: mean loss {metrics['loss']:.6f}")


def main() -> None:
    """Set up the process group and train."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--optimizer", choices=OPTIMIZER_OPTIONS, default="AdamW")
    parser.add_argument("--codec", help="such as sqrt8 or sqrt4; by default, nothing is compressed")
    args = parser.parse_args()

    device = torch.device("cpu")
    if "RANK" not in os.environ:  # not started by torchrun
        pc.spmd(train, ranks=2, timeout=None)(device, args.optimizer, args.codec)
        return

    if torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"]):
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
        dist.init_process_group("nccl", device_id=device)
    else:
        dist.init_process_group("gloo")
    train(device, args.optimizer, args.codec)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
