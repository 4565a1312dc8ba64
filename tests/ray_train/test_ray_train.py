"""Tests examples/ray_train.py and Lightning on real Ray, on two nodes with separate disks. `make test-ray` runs this.

PTCOLLECT_RAY_MODEL may name the folder of a pretrained model, in place of a tiny one.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support.pages import ROOT
from tests.support.platforms import needs_namespaces

DILOCO = "recipes.diloco(3)"


def save_tiny_model(folder):
    import tokenizers
    import transformers

    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE({each: index for index, each in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel()
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)
    config = transformers.GPT2Config(vocab_size=256, n_embd=16, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)
    return folder


def run_on_cluster(script, *arguments):
    """Return what `script` has written to outcomes.json."""
    pytest.importorskip("ray", reason="needs Ray, which `make test-ray` installs if it has a wheel for this Python")
    here = Path(__file__).parent
    paths = os.pathsep.join([str(ROOT), str(ROOT / "examples"), *map(os.path.abspath, sys.path)])
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # the paths of Ray's sockets must be short
        job = [sys.executable, here / script, folder, *arguments]
        command = ["bash", here / "cluster.sh", sys.executable, folder, *job]
        subprocess.run(command, check=True, env=os.environ | {"PYTHONPATH": paths})
        return json.loads(Path(folder, "outcomes.json").read_text())


@needs_namespaces
@pytest.mark.timeout(900)
def test_lightning_resumes_from_the_checkpoint_that_rays_callback_reports():
    outcomes = run_on_cluster("lightning_job.py", DILOCO)
    shared, separate = outcomes["STRICT_PACK"], outcomes["STRICT_SPREAD"]
    parts = ["group0-rank0-of-2.pt", "group0-rank1-of-2.pt"]
    assert (shared["disks"], separate["disks"]) == (1, 2)
    for outcome in shared, separate:
        assert outcome["parts"] == parts
        assert outcome["leftovers"] == []
        assert outcome["distance"] == 0
    assert shared["own_files"] == [*parts, "run.ckpt"]  # a program may upload the directory of rank 0 alone
    assert separate["own_files"] == [parts[0], "run.ckpt"]


@needs_namespaces
@pytest.mark.timeout(1500)
def test_a_job_whose_worker_is_killed_ends_with_the_weights_of_an_uninterrupted_one(tmp_path):
    model = os.environ.get("PTCOLLECT_RAY_MODEL") or save_tiny_model(tmp_path)
    outcomes = run_on_cluster("restarted_job.py", model, "sqrt8", DILOCO)
    for outcome in outcomes.values():
        assert outcome["disks"] == 2
        assert outcome["first_steps"] == [0, 0, 4, 4]
        assert outcome["distance"] == 0 < outcome["change"]
    assert outcomes["sqrt8"]["parts"] == []
    assert outcomes[DILOCO]["parts"] == ["group0-rank0-of-2.pt", "group0-rank1-of-2.pt"]
