"""Trains under Lightning with Ray's callback, and then resumes from the first checkpoint. `cluster.sh` starts it.

    lightning_job.py FOLDER PIPELINE

It runs on one node and on two, and writes FOLDER/outcomes.json.
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path

import lightning.pytorch as pl
import ray
import torch
from ray.train import RunConfig, ScalingConfig
from ray.train.lightning import RayDDPStrategy, RayLightningEnvironment, RayTrainReportCallback
from ray.train.torch import TorchTrainer

from ptcollect.integrations.lightning import SyncCallback


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(16, 16)

    def training_step(self, inputs, index):
        return (self.layer(inputs) - inputs).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-2)


class Report(RayTrainReportCallback):
    """Also records the parts in the directory of rank 0, before Ray merges the directories."""

    def on_train_end(self, trainer, module):
        trainer.save_checkpoint(f"{self.tmpdir_prefix}/final/run.ckpt")
        self.own_files = sorted(path.name for path in Path(self.tmpdir_prefix, "final").rglob("*") if path.is_file())
        shutil.rmtree(f"{self.tmpdir_prefix}/final", ignore_errors=True)


def fit(pipeline, callbacks, checkpoint=None):
    generator = torch.Generator().manual_seed(ray.train.get_context().get_world_rank())
    batches = torch.utils.data.DataLoader(torch.randn(20, 16, generator=generator), batch_size=4)
    trainer = pl.Trainer(
        accelerator="cpu",
        max_epochs=3,
        strategy=RayDDPStrategy(),
        plugins=[RayLightningEnvironment()],
        callbacks=[*callbacks, SyncCallback(pipeline, gather=False)],
        use_distributed_sampler=False,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(model := Model(), batches, ckpt_path=checkpoint)
    return model.layer.weight.detach()


def compare_runs(config):
    expected = fit(config["pipeline"], [report := Report()])
    first = Path(ray.train.get_all_reported_checkpoints()[0].checkpoint.path)
    resumed = fit(config["pipeline"], [], first / "checkpoint.ckpt")
    disk = Path(tempfile.gettempdir())
    leftovers = [str(path) for path in disk.glob("lightning_checkpoints*/**/*.pt")]
    ranks = [None, None]
    torch.distributed.all_gather_object(ranks, (disk.stat().st_ino, leftovers, (resumed - expected).abs().max().item()))
    disks, leftovers, distances = zip(*ranks, strict=True)
    outcome = {
        "disks": len(set(disks)),
        "parts": sorted(path.name for path in first.rglob("*.pt")),
        "leftovers": [path for paths in leftovers for path in paths],
        "distance": max(distances),
        "own_files": report.own_files,
    }
    if ray.train.get_context().get_world_rank() == 0:
        Path(config["folder"], f"{config['placement']}.json").write_text(json.dumps(outcome))


if __name__ == "__main__":
    folder, pipeline = sys.argv[1:]
    ray.init(_node_ip_address="127.0.0.2")
    outcomes = {}
    for placement in "STRICT_PACK", "STRICT_SPREAD":
        TorchTrainer(
            compare_runs,
            train_loop_config={"folder": folder, "pipeline": pipeline, "placement": placement},
            scaling_config=ScalingConfig(
                num_workers=2, resources_per_worker={"CPU": 0.5}, placement_strategy=placement
            ),
            run_config=RunConfig(name=placement, storage_path=f"{folder}/storage"),
        ).fit()
        outcomes[placement] = json.loads(Path(folder, f"{placement}.json").read_text())
    Path(folder, "outcomes.json").write_text(json.dumps(outcomes))
