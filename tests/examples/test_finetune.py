"""Tests the Hugging Face example scripts with a tiny model.

All runs start from one subprocess, because importing transformers takes seconds.
"""

from __future__ import annotations

import contextlib
import gc
import json
import multiprocessing
import os
import re
import runpy
import shutil
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file

import ptcollect as pc
from benchmarks.harness.tiny_model import write_model, write_text
from tests.support.platforms import LOOPBACK, require_fork
from tests.support.scripts import EXAMPLES, run

TINY = "--model model --length 8 --batch-size 2 --lr 1e-2 --steps 6 --save-steps 4"
DILOCO = "text.txt --sync recipes.diloco(3) --nodes"
MISTAKES = {
    "missing.txt": "there is no text file missing.txt",
    "short.txt": "short.txt is too short: it has 15 tokens, and one step takes 16",
    "binary.txt": "binary.txt is not UTF-8 or UTF-16 text",
    "nul.txt": "nul.txt is not UTF-8 or UTF-16 text (it has NUL characters)",
    "broken.jsonl": "broken.jsonl, line 3: expected one JSON object per line",
    "other_field.jsonl": """such as {"text": "..."}, got {"content": "w1"}""",
    "text.txt --sync int9": "error: --sync: ",
    "text.txt --sync bucketize()": "error: --sync: ",
    "text.txt --fp16": "--fp16 needs a GPU",
    "text.txt --length 129": "--length 129 is too long: model takes at most 128 tokens",
    "text.txt --model copy --output finished-0": "another model: its finetuned_from is 'model', not 'copy'",
    "text.txt --model wide --output unnamed": "another model: its hidden_size is 16, not 32",
    "text.txt --sync recipes.diloco(2) --steps 8 --output finished-0": "--sync recipes.diloco(2): ",
    "text.txt --sync dense --steps 8 --output finished-0": "use another --output, or resume with the original --sync",
}
TEXT = "Grüße, “world”\n一二三\u2028四 five\n"
LINES = 2 * (json.dumps({"id": 1, "text": TEXT}, ensure_ascii=False) + "\r\n\r\n")
FILES = {
    f"{encoding}{'-bom' if mark else ''}{suffix}": (mark + content).encode(encoding)
    for encoding in ("utf-8", "utf-16-le", "utf-16-be")
    for mark in ("", "\ufeff")
    for suffix, content in ((".txt", TEXT.replace("\n", "\r\n")), (".jsonl", LINES))
} | {"notepad.jsonl.txt": LINES.encode()}


def run_node(name: str, options: str, node: int, store: dist.Store | None, is_interrupted: bool) -> None:
    """Run examples/finetune.py in this process, and write its output to a log file.

    With a `store`, the process is the only rank of `node` in a two-node job. Otherwise, it is not distributed.
    """
    with Path(f"{name}-{node}.log").open("w") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    if store is not None:
        os.environ.update(RANK=str(node), GROUP_RANK=str(node), WORLD_SIZE="2", LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")  # required by accelerate, and never opened
        dist.init_process_group("gloo", store=store, rank=node, world_size=2)
    if is_interrupted:
        from transformers import DefaultFlowCallback

        DefaultFlowCallback.on_save = lambda *_, **__: os._exit(0)
    sys.argv = ["finetune.py", *TINY.split(), "--output", f"{name}-{node}", *options.split()]
    runpy.run_path(str(EXAMPLES / "finetune.py"), run_name="__main__")


def run_nodes(name: str, options: str, nodes: int, *, is_interrupted: bool = False) -> None:
    context, path = multiprocessing.get_context("fork"), Path(f"{name}.store")
    path.unlink(missing_ok=True)
    processes = [
        context.Process(
            target=run_node,
            args=(name, options, node, dist.FileStore(str(path)) if nodes > 1 else None, is_interrupted),
        )
        for node in range(nodes)
    ]
    for process in processes:
        process.start()
    for process in processes:
        process.join()


def run_mistakes() -> None:
    Path("binary.txt").write_bytes(b"caf\xe9 au lait")
    Path("nul.txt").write_bytes(b"w1 w2 w3 w4\n\0")
    Path("broken.jsonl").write_text('{"text": "w1"}\n\n{"text": ')
    Path("other_field.jsonl").write_text('{"content": "w1"}')
    shutil.copytree("model", "copy")
    write_model(Path("wide"), width=32)
    shutil.copytree("alone-0/checkpoint-6", "unnamed/checkpoint-6")
    shutil.copy("model/config.json", "unnamed/checkpoint-6")  # as earlier releases saved it
    for index, options in enumerate(MISTAKES):
        run_nodes(f"mistake{index}", options, 1)


def run_update_error() -> None:
    program = shutil.copy(EXAMPLES / "update_error.py", ".")
    sys.argv = [program, "dense", "fp4(block=32)", "--model", "model", "--text", "text.txt", "--steps", "17"]
    with Path("update_error.log").open("w") as log, contextlib.redirect_stdout(log):
        runpy.run_path(program, run_name="__main__")


def run_balance() -> None:
    sys.argv = [shutil.copy(EXAMPLES / "balance.py", "."), "--model", "model", "--text", "text.txt"]
    with Path("balance.log").open("w") as log, contextlib.redirect_stdout(log):
        balance = runpy.run_path(sys.argv[0], run_name="__main__")["balance"]
    columns = torch.tensor([1e4, 0.0, *[1.0] * 30])
    grads = torch.randn(3, 64, 32, generator=torch.Generator().manual_seed(0)) * columns
    results = [pc.simulate(pc.chain(*front, pc.parse("sqrt4")), list(grads)).trees[0] for front in ([], [balance()])]
    errors = [((each - grads.mean(0))[:, 1:].norm() / grads.mean(0)[:, 1:].norm()).item() for each in results]
    Path("balance.json").write_text(json.dumps(errors))


def run_overlap_accumulation() -> None:
    """Train to the end, and then again from the checkpoint of step 4."""
    program = shutil.copy(EXAMPLES / "overlap_accumulation.py", ".")
    options = "text.txt --early 1 --micro-batches 2 --freeze-embeddings --output overlap"
    for name in ("whole", "resumed"):
        sys.argv = [program, *TINY.split(), *options.split()]
        with Path(f"overlap-{name}.log").open("w") as log, contextlib.redirect_stdout(log):
            runpy.run_path(program, run_name="__main__")
        Path("overlap/model.safetensors").rename(f"overlap-{name}.safetensors")


def run_cases() -> None:
    gc.set_threshold(50_000)
    example = runpy.run_path(str(EXAMPLES / "finetune.py"))  # imports only
    gc.freeze()  # or each forked run would copy the pages of all imported objects when it collects
    write_model(Path("model"), width=16)
    write_text(Path("text.txt"), 400)
    write_text(Path("short.txt"), 15)
    for name, data in FILES.items():
        Path(name).write_bytes(data)
        Path(f"{name}.read").write_text(json.dumps(example["read_documents"](Path(name))))
    Path("surrogate.read").write_text(example["read_text_field"](r'{"text": "cut \ud83d"}', ""))
    run_nodes("alone", "text.txt --sync int8", 1)  # the earlier default, so the runs below resume without --sync
    run_nodes("default", "text.txt", 1)
    shutil.copytree("alone-0/checkpoint-6", "finished-0/checkpoint-6")
    run_nodes("finished", f"text.txt --model {Path('model').resolve()}/", 1)
    shutil.copytree("alone-0/checkpoint-6", "longer-0/checkpoint-6")
    run_nodes("longer", "text.txt --steps 8", 1)
    run_mistakes()
    Path("text.jsonl").write_text(json.dumps({"text": Path("text.txt").read_text()}), encoding="utf-16")
    run_nodes("codec", "text.jsonl --sync topk(0.05)", 1)
    run_nodes("whole", DILOCO, 2)
    run_nodes("resumed", DILOCO, 2, is_interrupted=True)
    run_nodes("resumed", DILOCO, 2)
    run_overlap_accumulation()
    run_update_error()  # last, because a process cannot fork safely after backward
    run_balance()


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require_fork()
    path = tmp_path_factory.mktemp("finetune")
    run(__file__, path, GLOO_SOCKET_IFNAME=LOOPBACK, HF_HUB_OFFLINE="1", CUDA_VISIBLE_DEVICES="")
    return path


def read_weights(output: Path) -> bytes:
    assert (output / "tokenizer.json").exists(), output.with_suffix(".log").read_text()
    return (output / "model.safetensors").read_bytes()


def test_overlap_accumulation_resumes_exactly_and_trains_all_but_the_frozen_embeddings(folder: Path) -> None:
    assert re.findall(r"step (\d):", (folder / "overlap-resumed.log").read_text()) == ["5", "6"]
    files = ("model/model", "overlap-whole", "overlap-resumed")
    initial, whole, resumed = (load_file(folder / f"{name}.safetensors") for name in files)
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
    assert [name for name in initial if torch.equal(whole[name], initial[name])] == ["transformer.wte.weight"]


def test_a_run_resumed_with_more_steps_reports_its_new_final_loss(folder: Path) -> None:
    entry = json.loads((folder / "longer-0/checkpoint-8/trainer_state.json").read_text())["log_history"][-1]
    assert entry["step"] == 8
    assert f"Saved to longer-0: loss {entry['loss']:.4f}," in (folder / "longer-0.log").read_text()


@pytest.mark.parametrize(("name", "sends"), [("alone-0", False), ("whole-0", True), ("whole-1", True)])
def test_the_last_line_has_loss_bytes_and_time(folder: Path, name: str, sends: bool) -> None:
    log = (folder / f"{name}.log").read_text()
    match = re.search(rf"Saved to {name}: loss \d\.\d+, sent ([\d,]+) bytes, waited \d+\.\d s\n\Z", log)
    assert match, log
    assert (match[1] != "0") == sends
    assert read_weights(folder / name) != read_weights(folder / "model")


def test_two_nodes_resume_bitwise_without_a_shared_disk(folder: Path) -> None:
    for node in range(2):
        assert f"Resuming from resumed-{node}/checkpoint-4" in (folder / f"resumed-{node}.log").read_text()
        assert read_weights(folder / f"resumed-{node}") == read_weights(folder / "whole-0")


def test_a_finished_run_is_saved_without_another_step(folder: Path) -> None:
    assert "checkpoint-6 needs no more training" in (folder / "finished-0.log").read_text()
    assert read_weights(folder / "finished-0") == read_weights(folder / "alone-0")


@pytest.mark.parametrize("name", FILES)
def test_text_and_jsonl_files_are_read_in_utf8_and_utf16(folder: Path, name: str) -> None:
    documents = json.loads((folder / f"{name}.read").read_text())
    assert documents == [TEXT] * (2 if ".jsonl" in name else 1)


def test_half_of_a_surrogate_pair_is_replaced(folder: Path) -> None:
    assert (folder / "surrogate.read").read_text() == "cut ?"


def test_on_one_rank_jsonl_input_with_a_topk_codec_gives_the_same_weights_as_plain_text(folder: Path) -> None:
    assert read_weights(folder / "codec-0") == read_weights(folder / "alone-0")


@pytest.mark.parametrize(("index", "message"), list(enumerate(MISTAKES.values())))
def test_invalid_input_gives_a_message_and_no_traceback(folder: Path, index: int, message: str) -> None:
    log = (folder / f"mistake{index}-0.log").read_text()
    assert message in log
    assert "Traceback" not in log


def test_update_error_prints_a_row_per_parameter(folder: Path) -> None:
    header, *rows = map(str.split, (folder / "update_error.log").read_text().splitlines()[2:])
    assert header == ["dense", "fp4(block=32)", "parameter"]
    assert len(rows) == 28
    for dense, fp4, name in rows:
        assert float(dense) == 0, name
        assert 0.1 < float(fp4) < 100, name


def test_the_balance_example_prints_a_row_per_codec(folder: Path) -> None:
    sqrt8, sqrt4 = map(str.split, (folder / "balance.log").read_text().splitlines()[-2:])
    assert (sqrt8[0], sqrt4[0]) == ("sqrt8", "sqrt4")
    assert 0 < float(sqrt8[1]) < float(sqrt4[1]) < 100


def test_the_balance_stage_reduces_quantization_error_next_to_an_outlier_column(folder: Path) -> None:
    plain, balanced = json.loads((folder / "balance.json").read_text())
    assert balanced < 0.25 * plain


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    run_cases()


def test_the_default_pipeline_writes_no_ptcollect_state_to_checkpoints(folder):
    assert (folder / "default-0/checkpoint-6/model.safetensors").exists()
    assert not (folder / "default-0/checkpoint-6/ptcollect").exists()
