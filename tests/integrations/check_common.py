"""Checks that the Trainer, Lightning and accelerate integrations match stock training and resume exactly.

The comparison with stock training uses a dense pipeline. The checks cover both DDP and FSDP2.
"""

import functools
import shutil
import warnings
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import transformers
from safetensors.torch import load_file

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
from tests.foundation.state.fixtures import write_runs
from tests.integrations.cases import cases

DENSE, INT8, DILOCO = PIPELINES.values()


def count_calls(setup, job):
    """Return how many times a training run is expected to synchronize gradients.

    The count doubles for Lightning with FSDP2, which synchronizes after each of a step's two micro-batches.
    """
    return 16 if job.sharded and setup == "Lightning" else 8


@functools.cache
def train_plain(setup):
    """Train with the framework `setup` without ptcollect, and return the result as a baseline for the checks."""
    return train(setup, Job(None, Path(f"plain-{setup}").resolve()))


def assert_resumes(setup, pipeline, folder, **options):
    whole = train(setup, Job(pipeline, folder / "whole", **options))
    resumed = train(setup, Job(pipeline, folder / "elsewhere", folder / "whole", **options))
    assert distance(whole.weights, resumed.weights) == 0
    assert whole.handle.state["step"] == resumed.handle.state["step"] == count_calls(setup, whole)
    return whole


def read_final_model(setup, folder):
    if setup == "Lightning":
        return {name[4:]: x for name, x in torch.load(folder / "step=8.ckpt")["state_dict"].items()}
    return load_file(folder / ("checkpoint-8" if setup == "Trainer" else "") / "model.safetensors")


@cases(setup=FRAMEWORKS)
def check_dense_equals_plain_ddp(setup, folder):
    plain, dense = train_plain(setup), train(setup, Job(DENSE, folder / "dense"))
    assert distance(plain.weights, dense.weights) == 0
    assert distance(plain.weights, Net(plain).state_dict()) > 0.01
    if rank() == 0:
        assert max(log.get("ptcollect/bytes", 0) for log in dense.logs) == 8 * 4 * 2 * (64 + 8)


@cases(setup=FRAMEWORKS)
def check_a_checkpoint_without_state_starts_fresh(setup, folder):
    resumed = train(setup, Job(DILOCO, folder / "resumed", train_plain(setup).folder))
    assert resumed.handle.state["step"] == 8 - SAVE_AT


@cases(setup=FRAMEWORKS)
def check_feedback_resumes_under_a_scaler(setup, folder):
    metrics = assert_resumes(setup, INT8, folder, scaler=True).handle.metrics()
    assert metrics["skipped"] == 1
    assert 0 < metrics["residual_norm"] < 0.1, "in units of the unscaled loss"


@cases(setup=FRAMEWORKS)
def check_diloco_resumes_when_one_rank_skips_a_step(setup, folder):
    whole = assert_resumes(setup, DILOCO, folder, scaler=True)
    assert distance(whole.weights, read_final_model(setup, whole.folder)) == 0
    assert whole.handle.metrics()["bytes"] > 4 * 2 * (64 + 8), "the replicas differed, so finish() averaged them"


def check_lightning_resumes_from_per_rank_state_files(folder):
    assert_resumes("Lightning", DILOCO, folder, options={"gather": False})
    if rank() == 0:
        shutil.rmtree(folder / "whole" / f"step={SAVE_AT}.ckpt.ptcollect")
    dist.barrier()
    with pytest.raises(pc.PipelineError, match="copy that folder together with the checkpoint"):
        train("Lightning", Job(DILOCO, folder / "again", folder / "whole"))


@cases(setup=FRAMEWORKS)
def check_checkpoints_of_every_release_continue(setup, folder):
    names = write_runs.list_saved_runs(setup)
    assert names
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".* that the ranks have not averaged")  # the runs end between rounds
        for index, name in enumerate(names):
            write_runs.assert_run_continues(name, folder / f"{index}.{rank()}")


@cases(setup=FRAMEWORKS)
def check_dense_equals_plain_fsdp2(setup, folder):
    plain = train(setup, Job(None, folder / "plain", sharded=True))
    dense = train(setup, Job(DENSE, folder / "dense", sharded=True))
    assert distance(plain.weights, dense.weights) == 0
    assert distance(plain.weights, Net(plain).state_dict()) > 0.01
    assert dense.handle.metrics()["bytes"] == count_calls(setup, dense) * 4 * (64 + 8), "half of the gradients"


@cases(setup=FRAMEWORKS)
def check_compressed_shards_resume(setup, folder):
    whole = assert_resumes(setup, INT8, folder, sharded=True, options={"weights": "int8"})
    assert 0 < distance(whole.weights, train_plain(setup).weights) < 0.02


@cases(setup=FRAMEWORKS)
def check_diloco_between_shards_is_refused(setup, folder):
    with pytest.raises(pc.PipelineError, match="hold different shards"):
        train(setup, Job(DILOCO, folder, sharded=True))


def check_sharded_gpt2_with_evaluation(folder):
    """Check that GPT-2 under FSDP2 trains like the stock Trainer and resumes exactly, with evaluation between epochs.

    accelerate puts tied weights in one FSDP unit of several modules, and evaluation leaves some units unsharded.
    """

    def fit(name, *callbacks, resume=None):
        torch.manual_seed(0)
        net = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=9, n_embd=8, n_layer=1, n_head=1))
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


@cases(1, setup=FRAMEWORKS)
def check_a_single_device_run_resumes_exactly(setup, folder):
    assert_resumes(setup, INT8, folder / "gradients")
    assert_resumes(setup, DILOCO, folder / "parameters")


@cases(1, after="common.diloco_resumes_when_one_rank_skips_a_step,setup={setup}", setup=FRAMEWORKS)
def check_one_device_resumes_from_a_two_rank_checkpoint(setup, folder):
    saved = folder.with_name(f"common.diloco_resumes_when_one_rank_skips_a_step,setup={setup}") / "whole"
    assert train(setup, Job(DILOCO, folder, saved, scaler=True)).handle.state["step"] == 8
