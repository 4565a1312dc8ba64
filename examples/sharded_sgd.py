"""Write the step of a sharded optimizer from `reduce_scatter` and `gather_shards`.

Each rank gets its rows of the mean gradient, updates its float32 copy of those rows, `master`, and sends only their
difference from the weights. "Sharded optimizers" in docs/meshes.md says why. sharded_optimizer.py is a whole optimizer.

The stages that clip and skip, at the end of this file, copy the gradients and wait for the device. sharded_optimizer.py
instead all-reduces the squared norms of the shards, and reads that one number.

    torchrun --standalone --nproc-per-node 2 examples/sharded_sgd.py
"""

import torch
import torch.distributed as dist
from optree import tree_map

import ptcollect as pc

dist.init_process_group("gloo")
wire = pc.chain(pc.bucketize(), pc.compress("sqrt8"))
scatter, gather = wire(pc.reduce_scatter()), wire(pc.gather_shards())


def step(params, master, grads, lr=0.01):
    """Take a step of SGD, and return the new `params` and `master`. It changes none of its arguments.

    Edit `master` and not `params`, which the next step moves back to it. Pass `donate=True` to the pipelines to save a
    copy, and use `start` to overlap a gather with the next update.
    """
    grads = pc.own_shard(scatter(grads))
    master = tree_map(lambda weights, grad: weights - lr * grad.float(), master, grads)
    change = tree_map(torch.sub, master, pc.own_shard(params))
    change = gather(pc.pad_shard(change, like=params))
    return tree_map(lambda p, c: (p + c).to(p.dtype), params, change), master


model = torch.nn.Linear(16, 10)
pc.sync_params(pc.broadcast(), model)  # only changes are sent, so the ranks must start with equal weights
params = {name: p.detach() for name, p in model.named_parameters() if p.requires_grad}
master = tree_map(lambda w: w.float().clone(), pc.own_shard(params))


def compute_loss(params, inputs):
    return torch.func.functional_call(model, params, inputs).square().mean()


for _ in range(3):
    grads = torch.func.grad(compute_loss)(params, torch.randn(8, 16))
    params, master = step(params, master, grads)
model.load_state_dict(params, strict=False)

# If your optimizer updates views of the weights in place, give it `master` instead.
optimizer = torch.optim.AdamW(master.values())

for name, mean in pc.own_shard(scatter(grads)).items():
    master[name].grad = mean.float()
optimizer.step()
change = tree_map(torch.sub, master, pc.own_shard(params))
tree_map(torch.Tensor.add_, params, gather(pc.pad_shard(change, like=params)))

# A shard has only a part of the norm, so let the pipeline clip and skip for all ranks.
# Unless the step is skipped, continue with `own_shard(means)`.
guarded = pc.chain(pc.skip_nonfinite(), scatter, pc.clip_by_global_norm(1.0, parts="*"))
state = guarded.init(params)
grads = torch.func.grad(compute_loss)(params, torch.randn(8, 16))
means, state = guarded.update(grads, state, loss_scale=1.0)
is_skipped = state["skip_nonfinite"]["in_a_row"] > 0  # the same on all ranks

if __name__ == "__main__":
    print(f"rank {dist.get_rank()}: the weights sum to {params['weight'].sum().item()!r}")
    dist.destroy_process_group()
