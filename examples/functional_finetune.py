"""Fine-tune distilgpt2 with pure functions, as in JAX with Optax, and resume from a checkpoint of `dcp`.

The step is `functional_call`, `grad` and a chain of TorchOpt whose first link synchronizes with error feedback.
Needs `pip install transformers torchopt`. Run it with `python examples/functional_finetune.py [MODEL]`, or on more
ranks: `torchrun --nproc-per-node 4 examples/functional_finetune.py`.
"""

import os
import sys
import tempfile
from typing import Any

import optree
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torchopt
from torch import Tensor
from torch.func import functional_call, grad_and_value
from transformers import AutoModelForCausalLM, logging

import ptcollect as pc

SYNC = pc.parse("int8")  # error feedback, so each rank has its own state
OPTIMIZER = torchopt.chain(pc.as_torchopt(SYNC), torchopt.adamw(1e-4))
STEPS = 2  # before the save, and after it

Tree = dict[str, Tensor]


def train(model: Any, params: Tree, state: Any, steps: range) -> tuple[Tree, Any]:
    """Take `steps` on sequences that count upwards, from another start on each rank."""

    def compute_loss(params: Tree, tokens: Tensor) -> Tensor:
        logits = functional_call(model, params, (tokens[None],)).logits[0]
        return torch.nn.functional.cross_entropy(logits[:-1], tokens[1:])

    for step in steps:
        tokens = (torch.arange(16) + step + 4 * pc.axis_index()) % model.config.vocab_size
        grads, loss = grad_and_value(compute_loss)(params, tokens)
        updates, state = OPTIMIZER.update(grads, state, params=params)
        params = torchopt.apply_updates(params, updates, inplace=False)
        mean_loss = pc.average()(loss.item())
        if dist.get_rank() == 0:
            print(f"step {step}: loss {mean_loss:.4f}")
    return params, state


def save(params: Tree, state: Any, folder: str) -> None:
    """Write what all ranks share once, and each rank's residuals."""
    sync = pc.consolidate(SYNC, state[0], gather=False)
    dcp.save({"params": params, "adam": optree.tree_leaves(state[1:]), "sync": sync}, checkpoint_id=folder)


def load(like: Tree, folder: str) -> tuple[Tree, Any]:
    """Return the parameters and the state that `save` has written."""
    params = optree.tree_map(torch.empty_like, like)
    moments, structure = optree.tree_flatten(OPTIMIZER.init(params)[1:])
    dcp.load({"params": params, "adam": moments}, checkpoint_id=folder)
    return params, (pc.read_checkpoint(SYNC, params, folder), *structure.unflatten(moments))


def main(name: str) -> None:
    """Train, save and go on; then repeat the last steps from the checkpoint."""
    logging.disable_progress_bar()
    model = AutoModelForCausalLM.from_pretrained(name, attn_implementation="eager").eval()  # no dropout
    params = {path: param.detach() for path, param in model.named_parameters()}
    params, state = train(model, params, OPTIMIZER.init(params), range(STEPS))
    with tempfile.TemporaryDirectory() as own_folder:
        folders = [own_folder]
        dist.broadcast_object_list(folders)
        save(params, state, folders[0])
        unbroken, _ = train(model, params, state, range(STEPS, 2 * STEPS))
        resumed, _ = train(model, *load(params, folders[0]), range(STEPS, 2 * STEPS))
    if not all(torch.equal(unbroken[path], resumed[path]) for path in params):
        raise SystemExit(f"rank {dist.get_rank()}: the resumed run differs")
    if dist.get_rank() == 0:
        print("the resumed run has the same bits")


if __name__ == "__main__":
    model_name = sys.argv[1] if sys.argv[1:] else "distilbert/distilgpt2"
    if "RANK" in os.environ:  # started by torchrun
        dist.init_process_group("gloo")
        main(model_name)
        dist.destroy_process_group()
    else:
        pc.spmd(main, ranks=2, timeout=None)(model_name)
