"""DeepSpeed's ZeRO (stage 1, 2 or 3) within each node, and a pipeline between the nodes: sqrt8 gradients, or DiLoCo.

Run it with `python examples/deepspeed_nodes.py`, which starts two nodes of two ranks on this machine's CPUs. To use it
in a script, copy `NodeGroups` and `PartitionSync`. They are no part of the library, and have these limits:

* They need a torch optimizer, to which DeepSpeed passes each partition once a step, as 0.20.4 does.
* All nodes must have equally many consecutive ranks, and start from the same weights.
* The pipeline sees flat partitions, without names or shapes. `partition` and `low_rank` do not apply, and a quantizer's
  block may span two parameters.
* DeepSpeed clips each node's gradient, before the mean between the nodes.
* fp16 is not supported: an overflow skips the step on one node only.
* A checkpoint needs a folder for each node, an explicit `tag`, and each rank's `PartitionSync.states`.
* No guard watches the training, and the Trainer cannot be used, because it passes no `mpu`.
"""

import os

import deepspeed
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch.distributed.device_mesh import init_device_mesh

import ptcollect as pc

RANKS_PER_NODE = 2
STEPS = 40


class NodeGroups:
    """The `mpu` argument of `deepspeed.initialize`, which confines DeepSpeed's collectives to one node."""

    def __init__(self, device_type: str, ranks_per_node: int) -> None:
        shape = (dist.get_world_size() // ranks_per_node, ranks_per_node, 1)
        mesh = init_device_mesh(device_type, shape, mesh_dim_names=("node", "local", "model"))
        self.between_nodes = mesh["node"].get_group()
        self.get_data_parallel_group = mesh["local"].get_group
        self.get_data_parallel_rank = mesh["local"].get_local_rank
        self.get_data_parallel_world_size = mesh["local"].size
        self.get_model_parallel_group = mesh["model"].get_group
        self.get_model_parallel_rank = mesh["model"].get_local_rank
        self.get_model_parallel_world_size = mesh["model"].size


class PartitionSync:
    """Runs `pipeline` over `group` on each float32 partition that ZeRO passes to `optimizer`."""

    def __init__(self, pipeline: pc.Pipeline, optimizer: torch.optim.Optimizer, group: dist.ProcessGroup) -> None:
        self.pipeline, self.group = pipeline, group
        self.states: dict[int, dict] = {}  # by the partition's position in a step
        self._positions: dict[torch.Tensor, int] = {}
        if pipeline.works_on == "parameters":
            optimizer.register_step_pre_hook(self._record_initial_weights)
            optimizer.register_step_post_hook(self._sync_weights)
        else:
            optimizer.register_step_pre_hook(self._sync_gradients)

    def _number_partitions(self, optimizer: torch.optim.Optimizer) -> dict[int, torch.Tensor]:
        """Return the partitions of this call of `optimizer.step`, by their position in a training step."""
        partitions = (param for group in optimizer.param_groups for param in group["params"])
        return {self._positions.setdefault(each, len(self._positions)): each for each in partitions}

    def _sync_gradients(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        for index, partition in self._number_partitions(optimizer).items():
            self.states[index] = pc.sync_grads(self.pipeline, [partition], self.states.get(index), group=self.group)

    def _sync_weights(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        for index, partition in self._number_partitions(optimizer).items():
            self.states[index] = pc.sync_params(self.pipeline, [partition], self.states[index], group=self.group)

    def _record_initial_weights(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        for index, partition in self._number_partitions(optimizer).items():
            if index not in self.states:
                self.states[index] = self.pipeline.init([partition])


def main() -> None:
    """Train with each pipeline under ZeRO-2, and print the loss and the traffic between the nodes."""
    deepspeed.ops.__compatible_ops__ = {}  # on CPUs, DeepSpeed would otherwise compile an all-reduce of its own
    groups = NodeGroups("cpu", RANKS_PER_NODE)
    config = {"train_micro_batch_size_per_gpu": 32, "zero_optimization": {"stage": 2, "reduce_bucket_size": 10_000}}
    inputs = torch.randn(32, 16, generator=torch.Generator().manual_seed(dist.get_rank()))
    targets = inputs.sum(dim=1, keepdim=True)

    for text in ("sqrt8", "recipes.diloco(4)"):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config, mpu=groups)
        PartitionSync(pc.parse(text), optimizer, groups.between_nodes)

        losses = []
        with pc.traffic() as traffic:
            for _ in range(STEPS):
                loss = F.mse_loss(engine(inputs), targets)
                engine.backward(loss)
                engine.step()
                losses.append(loss.item())
        if dist.get_rank() == 0:
            print(f"{text}: loss from {losses[0]:.2f} to {losses[-1]:.2f}")
            print(f"    rank 0 sent {traffic.bytes // STEPS} bytes a step to other nodes")


if __name__ == "__main__":
    if "RANK" in os.environ:  # started by torchrun
        dist.init_process_group("gloo")
        main()
        dist.destroy_process_group()
    else:
        pc.spmd(main, ranks=2 * RANKS_PER_NODE, timeout=None)()
