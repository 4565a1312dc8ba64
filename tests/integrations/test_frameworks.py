"""The integrations in the real frameworks, on two ranks and in one process.

Importing the frameworks takes seconds and changes global state. So one subprocess imports them, forks the ranks and
runs every `check_*` function; the tests report the outcomes.
"""

import gc
import multiprocessing
import os
import shutil
import subprocess
import sys
import traceback
import warnings
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from benchmarks.harness.trainers import (
    FRAMEWORKS,
    PIPELINES,
    SAVE_AT,
    Job,
    Net,
    distance,
    enable_fsdp2_in_accelerate,
    gather_weights,
    rank,
    train,
)
from tests.state.fixtures import write_runs
from tests.support.pages import DOCS, ROOT, read_blocks

DENSE, INT8, DILOCO = PIPELINES.values()


def count_calls(setup, job):
    """Lightning's strategy for FSDP2 reduces both micro-batches of a step."""
    return 16 if job.sharded and setup == "Lightning" else 8


def assert_resumes(setup, pipeline, folder, **options):
    whole = train(setup, Job(pipeline, folder / "whole", **options))
    resumed = train(setup, Job(pipeline, folder / "elsewhere", folder / "whole", **options))
    assert distance(whole.weights, resumed.weights) == 0
    assert whole.handle.state["step"] == resumed.handle.state["step"] == count_calls(setup, whole)
    return whole


def read_final_model(setup, folder):
    from safetensors.torch import load_file

    if setup == "Lightning":
        return {name[4:]: x for name, x in torch.load(folder / "step=8.ckpt")["state_dict"].items()}
    return load_file(folder / ("checkpoint-8" if setup == "Trainer" else "") / "model.safetensors")


def check_ddp_is_switched_off_after_gc_freeze(setup, folder):
    """Must run first: after one call, ptcollect notices each DDP as it is built."""
    import accelerate

    accelerator, net = accelerate.Accelerator(cpu=True), torch.nn.Linear(1, 1)
    model, _ = accelerator.prepare(net, torch.optim.SGD(net.parameters()))
    gc.freeze()
    with pytest.raises(ValueError, match=r"after gc.freeze\(\); pass the model"):
        pc.integrations.accelerate.attach(DILOCO, accelerator)
    pc.integrations.accelerate.attach(DILOCO, accelerator, model)
    model(torch.tensor([1.0 + rank()])).backward()
    assert net.weight.grad == 1 + rank()


def check_dense_equals_plain_ddp(setup, folder):
    plain, dense = train(setup, Job(None, folder / "plain")), train(setup, Job(DENSE, folder / "dense"))
    assert distance(plain.weights, dense.weights) == 0
    assert distance(plain.weights, Net(plain).state_dict()) > 0.01
    if rank() == 0:
        assert max(log.get("ptcollect/bytes", 0) for log in dense.logs) == 8 * 4 * 2 * (64 + 8)


def check_a_checkpoint_without_state_starts_fresh(setup, folder):
    plain = train(setup, Job(None, folder / "plain"))
    resumed = train(setup, Job(DILOCO, folder / "resumed", plain.folder))
    assert resumed.handle.state["step"] == 8 - SAVE_AT


def check_feedback_resumes_under_a_scaler(setup, folder):
    metrics = assert_resumes(setup, INT8, folder, scaler=True).handle.metrics()
    assert metrics["skipped"] == 1
    assert 0 < metrics["owed_norm"] < 0.1, "in units of the unscaled loss"


def check_diloco_resumes_when_one_rank_skips_a_step(setup, folder):
    whole = assert_resumes(setup, DILOCO, folder, scaler=True)
    assert distance(whole.weights, read_final_model(setup, whole.folder)) == 0
    assert whole.handle.metrics()["bytes"] > 4 * 2 * (64 + 8), "the replicas differed, so finish() averaged them"


def check_state_in_a_folder(setup, folder):
    assert_resumes(setup, DILOCO, folder, options={"gather": False})
    if rank() == 0:
        shutil.rmtree(folder / "whole" / f"step={SAVE_AT}.ckpt.ptcollect")
    dist.barrier()
    with pytest.raises(pc.PipelineError, match="copy that folder with the checkpoint"):
        train(setup, Job(DILOCO, folder / "again", folder / "whole"))


def check_checkpoints_of_every_release_continue(setup, folder):
    names = write_runs.list_saved_runs(setup)
    assert names
    for index, name in enumerate(names):
        write_runs.assert_run_continues(name, folder / f"{index}.{rank()}")


def check_dense_equals_plain_fsdp2(setup, folder):
    plain = train(setup, Job(None, folder / "plain", sharded=True))
    dense = train(setup, Job(DENSE, folder / "dense", sharded=True))
    assert distance(plain.weights, dense.weights) == 0
    assert distance(plain.weights, Net(plain).state_dict()) > 0.01
    assert dense.handle.metrics()["bytes"] == count_calls(setup, dense) * 4 * (64 + 8), "half of the gradients"


def check_compressed_shards_resume(setup, folder):
    whole = assert_resumes(setup, INT8, folder, sharded=True, options={"weights": "int8"})
    assert 0 < distance(whole.weights, train(setup, Job(None, folder / "plain")).weights) < 0.02


def check_diloco_between_shards_is_refused(setup, folder):
    with pytest.raises(pc.PipelineError, match="hold different parts"):
        train(setup, Job(DILOCO, folder, sharded=True))


def check_sharded_gpt2_with_evaluation(setup, folder):
    """accelerate puts tied weights in one unit of several modules, and evaluation leaves some units gathered."""
    import transformers

    def fit(name, *callbacks, resume=None):
        torch.manual_seed(0)
        net = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=9, n_embd=8, n_layer=2, n_head=1))
        data = [{"input_ids": ids, "labels": ids} for ids in torch.randint(9, (32, 4))]
        every = {"eval_strategy": "epoch", "save_strategy": "epoch", "num_train_epochs": 2, "learning_rate": 0.01}
        with enable_fsdp2_in_accelerate(auto_wrap_policy="transformer_based_wrap", activation_checkpointing=True):
            arguments = transformers.TrainingArguments(str(folder / name), use_cpu=True, report_to=[], **every)
            trainer = transformers.Trainer(net, arguments, None, data, data, callbacks=list(callbacks))
            trainer.evaluate()
            trainer.train(resume)
        dist.barrier()
        return gather_weights(net.state_dict())

    callback = pc.integrations.transformers.SyncCallback
    plain, compressed = fit("plain"), fit("int8", callback(INT8, weights="int8"))
    assert distance(plain, fit("dense", callback(DENSE))) == 0
    assert 0 < distance(plain, compressed) < 0.05
    checkpoint = str(folder / "int8" / "checkpoint-2")
    assert distance(compressed, fit("resumed", callback(INT8, weights="int8"), resume=checkpoint)) == 0


def check_one_device(setup, folder):
    assert_resumes(setup, INT8, folder / "gradients")
    assert_resumes(setup, DILOCO, folder / "parameters")


def check_one_device_resumes_two_ranks(setup, folder):
    saved = folder.with_name(f"{setup} diloco_resumes_when_one_rank_skips_a_step") / "whole"
    assert train(setup, Job(DILOCO, folder, saved, scaler=True)).handle.state["step"] == 8


def check_the_page_with_other_features(setup, folder):
    """Run the page's block with DiLoCo: on GPT-2 twice, with two optimizers by hand, and beside a frozen teacher."""
    import accelerate
    import lightning
    import transformers

    blocks = dict(zip(FRAMEWORKS, read_blocks(DOCS / "frameworks.md", "py"), strict=True))
    page, net = {"sync": "recipes.diloco(3)", "lightning": lightning}, Net(Job(None, folder))
    batches = torch.randn(5, 2, 8, generator=torch.Generator().manual_seed(rank()))
    if setup == "Trainer":
        net = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=9, n_embd=8, n_layer=1, n_head=1))
        data = [{"input_ids": ids, "labels": ids} for ids in torch.randint(9, (16, 4))]
        best = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
        arguments = transformers.TrainingArguments(str(folder), use_cpu=True, num_train_epochs=2, report_to=[], **best)
        page["trainer"] = transformers.Trainer(net, arguments, train_dataset=data, eval_dataset=data)
        exec(blocks[setup].text, page)
        page["trainer"].train()
        arguments.num_train_epochs = 5
        page["trainer"].train(resume_from_checkpoint=True)
        handle = page["trainer"].pop_callback(page["SyncCallback"]).handle
    elif setup == "Lightning":

        class Manual(lightning.LightningModule):
            automatic_optimization = False

            def training_step(self, batch):
                for optimizer in self.optimizers():
                    optimizer.zero_grad()
                    self.manual_backward(self.net(batch)["loss"])
                    optimizer.step()

            def configure_optimizers(self):
                return [torch.optim.SGD(layer.parameters()) for layer in self.net.layers[::2]]

        exec(blocks[setup].text.replace("Trainer(", "Trainer(accelerator='cpu', devices=2, max_steps=10, "), page)
        module = Manual()
        module.net = net
        page["trainer"].fit(module, batches)
        handle = page["trainer"].callbacks[0].handle
    else:
        accelerator = page["accelerator"] = accelerate.Accelerator(cpu=True)
        accelerator.prepare_model(torch.nn.Linear(1, 1).requires_grad_(False), evaluation_mode=True)
        model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters()))
        exec(blocks[setup].text, page)
        for batch in batches:
            accelerator.backward(model(batch)["loss"])
            optimizer.step()
        handle = page["handle"]
        handle.finish()
    assert handle.state["step"] == 5
    assert handle.metrics()["bytes"] > sum(param.nbytes for param in net.parameters()), "the last steps were local"
    replicas = [None, None]
    dist.all_gather_object(replicas, net.state_dict())
    assert distance(*replicas) == 0


ONLY_IN = {
    check_ddp_is_switched_off_after_gc_freeze: ["accelerate"],
    check_state_in_a_folder: ["Lightning"],
    check_sharded_gpt2_with_evaluation: ["Trainer"],
}
CASES = {
    f"{setup} {name.removeprefix('check_')}": (check, setup)
    for name, check in list(globals().items())
    if name.startswith("check_")
    for setup in ONLY_IN.get(check, FRAMEWORKS)
}


def run_rank(index, size, folder):
    os.chdir(folder)
    if size > 1:
        os.environ.update(RANK=str(index), LOCAL_RANK=str(index), WORLD_SIZE=str(size), LOCAL_WORLD_SIZE=str(size))
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")  # accelerate insists; the group exists already
        store = dist.FileStore(str(folder / "store"), size)
        dist.init_process_group("gloo", store=store, rank=index, world_size=size, timeout=timedelta(seconds=60))
    warnings.filterwarnings("error", ".*averages the gradients over the same ranks")
    for name, (check, setup) in CASES.items():
        if ("one_device" in name) == (size == 1):
            try:
                check(setup, folder / name)
                outcome = "passed"
            except (Exception, pytest.fail.Exception):
                outcome = traceback.format_exc()
            (folder / f"{name}.{index}").write_text(outcome)


def main(folder):
    for name in ("accelerate", "lightning", "transformers"):
        assert name == "transformers" or name not in sys.modules
        getattr(pc.integrations, name)
    gc.freeze()  # the frameworks collect garbage often
    for size in (2, 1):
        context = multiprocessing.get_context("fork")
        processes = [context.Process(target=run_rank, args=(index, size, folder)) for index in range(size)]
        for process in processes:
            process.start()
        for process in processes:
            process.join(170)
            process.kill()


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("frameworks")
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    subprocess.run([sys.executable, "-m", __name__, folder], cwd=ROOT, env=environment, check=True)
    return folder


def test_frameworks(outcomes):
    files = [outcomes / f"{name}.{index}" for name in CASES for index in range(1 if "one_device" in name else 2)]
    texts = {file.name: file.read_text() if file.exists() else "did not finish" for file in files}
    failures = [f"--- {name}\n{text}" for name, text in texts.items() if text != "passed"]
    if failures:
        pytest.fail("\n".join(failures), pytrace=False)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
