"""Checks the integration with the `lightning` and `pytorch_lightning` packages, Fabric and LightningCLI."""

import importlib.util
import inspect
import sys
import warnings

import lightning
import pytest
import pytorch_lightning
import torch
from lightning.fabric.strategies import ModelParallelStrategy
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from ptcollect.integrations.lightning import SyncCallback
from tests.integrations.cases import PIPELINES, Net, cases, flatten, is_replicated, make_batch, record_warnings
from tests.integrations.lightning_runs import fit_weights
from tests.support.pages import DOCS, read_blocks


def import_integration_without(*packages):
    """Import a fresh copy of the Lightning integration as if `packages` were not installed, and return it."""
    spec = importlib.util.find_spec("ptcollect.integrations.lightning")
    module = importlib.util.module_from_spec(spec)
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in sys.modules if name.partition(".")[0] in packages]:
            patch.setitem(sys.modules, name, None)
        spec.loader.exec_module(module)
    return module


@cases(installed=("alone", "beside_lightning"))
def check_pytorch_lightning(folder, installed):
    callback = import_integration_without("lightning").SyncCallback if installed == "alone" else SyncCallback
    assert issubclass(callback, lightning.Callback) == (installed != "alone")
    options = {"package": pytorch_lightning}
    assert torch.equal(fit_weights(callback("dense"), **options), fit_weights(**options))
    every_epoch = pytorch_lightning.callbacks.ModelCheckpoint(folder, "{step}", save_top_k=-1)
    whole = fit_weights(callback(PIPELINES["diloco"]), every_epoch, **options)
    assert torch.equal(fit_weights(callback(PIPELINES["diloco"]), checkpoint=folder / "step=4.ckpt", **options), whole)


@cases(1)
def check_one_distribution_is_needed(folder):
    assert import_integration_without("pytorch_lightning").SyncCallback.__bases__ == (lightning.Callback,)
    with pytest.raises(ModuleNotFoundError, match="needs lightning or pytorch_lightning"):
        import_integration_without("lightning", "pytorch_lightning")


@cases(pipeline=tuple(PIPELINES), layout=("ddp", "sharded", "sharded in one file"))
def check_the_recipe_for_fabric_resumes_bitwise(folder, pipeline, layout):
    def shard(model, mesh):
        return fully_shard(model, mesh=mesh["data_parallel"])

    strategy, options = "ddp", {}
    if layout != "ddp":
        strategy = ModelParallelStrategy(shard, 2, 1, save_distributed_checkpoint=layout == "sharded")
    fabric = lightning.Fabric(accelerator="cpu", devices=2, strategy=strategy)
    fabric.launch()
    if layout != "ddp" and pipeline == "diloco":  # two replicas of one shard each
        mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "data_parallel"))
        strategy._device_mesh, options = mesh, {"group": mesh["replicate"]}
    folder.mkdir(exist_ok=True)
    save, load = (block.text for block in read_blocks(DOCS / "jobs.md", "py") if "fabric." in block.text)

    def start():
        model = fabric.setup(Net())
        optimizer = fabric.setup_optimizers(torch.optim.AdamW(model.parameters(), 0.03))
        handle = pc.attach(PIPELINES[pipeline], model, optimizer, **options)
        return {"fabric": fabric, "path": folder / "run", "model": model, "optimizer": optimizer, "handle": handle}

    def train(names, steps):
        for step in steps:
            names["optimizer"].zero_grad()
            fabric.backward(names["model"](make_batch(step))["loss"])
            names["optimizer"].step()
        return flatten([getattr(param, "_local_tensor", param) for param in names["model"].parameters()])

    whole, resumed = start(), start()
    train(whole, range(4))
    exec(save, whole)
    expected = train(whole, range(4, 8))
    exec(load, resumed)
    assert torch.equal(train(resumed, range(4, 8)), expected)

    resumed = start()
    state = {"sync": resumed["handle"], "model": resumed["model"], "optimizer": resumed["optimizer"]}
    fabric.load(folder / "run", state)
    assert state["sync"] is resumed["handle"]
    assert torch.equal(train(resumed, range(4, 8)), expected), "with the handle itself, and before the model"


@cases(mistake=("unfrozen late", "metric of one rank"))
def check_the_advice_fits_lightning(folder, mistake):
    class Mistake(lightning.Callback):
        def setup(self, trainer, module, stage):
            module.net.layers[0].requires_grad_(mistake != "unfrozen late")

        def on_train_epoch_end(self, trainer, module):
            module.requires_grad_(True)
            if mistake == "metric of one rank":
                trainer.optimizers[0].param_groups[0]["lr"] /= 1 + trainer.global_rank

    advice = "before the framework wraps the model" if mistake == "unfrozen late" else "sync_dist=True"
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*replicas differ")  # drift is reported before the rates have lasted
        with pytest.raises(pc.TreeMismatchError, match=advice):
            fit_weights(SyncCallback("dense"), Mistake(), max_epochs=5)


@cases(pipeline=("dense", *PIPELINES))
def check_fabric_saves_and_loads_the_handle(folder, pipeline):
    fabric = lightning.Fabric(accelerator="cpu", devices=2, strategy="ddp")
    fabric.launch()

    def make_state():
        net = Net()
        model, optimizer = fabric.setup(net, torch.optim.AdamW(net.parameters(), 0.03))
        handle = pc.attach(PIPELINES.get(pipeline, pipeline), model, optimizer)
        return {"model": model, "optimizer": optimizer, "sync": handle}

    def train(state, steps):
        for step in steps:
            state["optimizer"].zero_grad()
            fabric.backward(state["model"](make_batch(step))["loss"])
            state["optimizer"].step()
        return flatten(state["model"])

    whole, resumed = make_state(), make_state()
    train(whole, range(4))
    fabric.save(folder / "run.ckpt", whole)
    fabric.load(folder / "run.ckpt", resumed)
    assert torch.equal(train(resumed, range(4, 8)), train(whole, range(4, 8)))


@cases(1)
def check_the_signature_names_every_option_of_attach(folder):
    """Check that `SyncCallback` declares each option of `attach`; LightningCLI sees only named, annotated arguments."""
    named, options = inspect.signature(SyncCallback).parameters, inspect.signature(pc.attach).parameters
    for option in (each for each in options.values() if each.kind is each.KEYWORD_ONLY):
        assert option.name in named
        assert named[option.name].annotation is not option.empty
        assert named[option.name].default == (None if option.default == () else option.default)
    with pytest.raises(TypeError, match="unexpected keyword argument 'of_load'"):
        SyncCallback("int8", of_load=True)


@cases(accumulation=(1, 2))
def check_a_plain_fit_does_not_warn(folder, accumulation):
    """Check that Lightning's internal collectives do not trigger the warning about communication in local steps.

    Lightning issues them at every batch, and around validation and checkpoints.
    """
    callbacks = SyncCallback("recipes.diloco(5)"), lightning.pytorch.callbacks.ModelCheckpoint(folder)
    with record_warnings("attach") as caught:
        weights = fit_weights(*callbacks, validates=True, max_epochs=4, accumulate_grad_batches=accumulation)
    assert [str(each.message) for each in caught] == []
    assert is_replicated(weights)
