"""Tests that the example scripts run and print the expected results, with warnings treated as errors.

Most run in existing rank processes, which are configured by the same environment variables as under torchrun. The
Lightning example runs in tests/integrations/check_library.py.
"""

from __future__ import annotations

import re
import subprocess
import sys

import digits_demo
import numpy as np
import pytest
from digits_report import STYLES
from matplotlib.colors import to_rgb
from matplotlib.image import imread

from tests.elastic.test_lighthouse import LIGHTHOUSE, free_ports, start_listening_process
from tests.examples.standalone import run_copy
from tests.support.platforms import require_torchft
from tests.support.ranks import on_ranks
from tests.support.scripts import EXAMPLES, start

# Small examples -----------------------------------------------------------------------------------------------------


def test_overlap_example_learns_and_matches_sync_grads():
    output = run_copy("overlap.py")
    losses = [float(loss) for loss in re.findall(r"step \d+   loss on rank 0: (\S+)", output)]
    assert len(losses) == 3
    assert losses[-1] < losses[0]
    assert "the same bits as sync_grads" in output


def test_torch_func_example_matches_single_process_training():
    output = run_copy("torch_func.py")
    assert 'chain(bucketize("25MiB"), all_to_all_avg()) on 2 ranks: loss on rank 0 0.0' in output
    assert float(re.findall(r"one process on the whole data: (\S+)", output)[0]) <= 1e-5


def test_torchopt_example_learns_and_matches_torch_optim():
    pytest.importorskip("torchopt")
    output = run_copy("torch_func_torchopt.py")
    assert 'chain(bucketize("25MiB"), all_to_all_avg()) on 2 ranks, TorchOpt' in output
    first, last = map(float, re.findall(r"from (\S+) to (\S+) in 30 steps", output)[0])
    assert 0 < last < first / 2
    assert float(re.findall(r"samples and torch\.optim: (\S+)", output)[0]) <= 1e-9


def test_functional_finetuning_resumes_bitwise(tmp_path):
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(vocab_size=32, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    transformers.GPT2LMHeadModel(config).save_pretrained(tmp_path)
    output = run_copy("functional_finetune.py", str(tmp_path))
    losses = re.findall(r"loss (\S+)", output)
    assert losses[2:4] == losses[4:] != losses[:2]
    assert "the resumed run has the same bits" in output


def test_token_weights_example_matches_one_process_on_all_tokens():
    output = run_copy("token_weights.py")
    assert "weights 1 and 3, gradients 1 and 5: both ranks get 4.0" in output
    assert float(re.findall(r"one process on all tokens: (\S+)", output)[0]) <= 1e-5
    assert float(re.findall(r"a mean of the ranks' means: +(\S+)", output)[0]) > 0.01  # so that weights matter here
    assert "sent in each step: 816 bytes" in output  # 12 * 8 + 8 * 12 + 12 numbers of 4 bytes: half of them twice


def test_hsdp_mesh_example_matches_one_process_and_reports_its_bytes():
    output = run_copy("hsdp_mesh.py", n=4)
    assert output.count("one process on all the data") == 1
    assert "chain(bucketize(), ring_reduce()) on 2 replicas of 2 shards" in output
    dense, compressed = map(float, re.findall(r"any two parameters: (\S+)", output))
    assert dense <= 1e-5
    assert 1e-5 < compressed <= 5e-3
    # The first rank has half of 32 * 16 + 32 numbers, and all 32 + 1 of the last layer, whose only row is not shared.
    # It sends half of them twice. In sqrt8, its leaves take 16 + 1 + 2 + 1 blocks of 16 bytes and a scale of 4.
    assert re.findall(r"in each step: (\d+) bytes", output) == ["1220", "400"]


def test_routed_experts_learn_as_well_with_a_quarter_of_the_bytes():
    output = run_copy("routed_experts.py", "--steps", "30", "--tokens", "1024")
    (exact, exact_megabytes), (loss, megabytes) = (
        map(float, each) for each in re.findall(r"loss (.+), (.+) MB", output)
    )
    assert exact < 1.5  # from about 2.3
    assert loss == pytest.approx(exact, rel=0.02)
    assert megabytes < 0.3 * exact_megabytes


def test_experts_example_matches_single_process_training():
    output = run_copy("experts.py")
    assert "rank 0 with the experts 0, 1: loss" in output
    assert "rank 1 with the experts 2, 3, 4: loss" in output
    assert all(float(each) <= 1e-5 for each in re.findall(r"(\S+) from one process", output))


def test_batch_isend_irecv_example_matches_the_simulator():
    output = run_copy("batch_isend_irecv.py", n=3)
    assert output.count("5 simulated ranks end with the same bits") == 1
    assert "rounds  recursive doubling [4, 2, 2, 2, 2], ring [8, 8, 8, 8, 8]" in output
    assert 'chain(bucketize("25MiB"), compress("bf16"), recursive_doubling_avg()) on 3 processes:' in output
    # 110 bf16 elements, sent once to rank 0's partner and once to the extra rank.
    assert "the bits and the bytes of the simulation; rank 0 sent 440 bytes" in output


def test_sparse_loco_example_learns_with_a_thousandth_of_the_dense_bytes():
    output = run_copy("sparse_loco.py")
    dense = int(re.findall(r"a dense average: (\S+) bytes", output)[0].replace(",", ""))
    steps = re.findall(r"step +(\d+): (\S+)% of the test images, (\S+) bytes", output)
    assert [int(step) for step, _, _ in steps] == [150, 300, 450, 600]
    assert float(steps[-1][1]) > 90
    assert int(steps[-1][2].replace(",", "")) < dense / 1000


def test_elastic_diloco_example_continues_after_a_worker_is_killed():
    require_torchft()
    port = free_ports()[0]
    lighthouse = start_listening_process(LIGHTHOUSE, port)
    options = (EXAMPLES / "elastic_diloco.py", "--lighthouse", f"http://127.0.0.1:{port}", "--every", "1")
    with lighthouse, start(*options, "--new") as first, start(*options) as second:
        try:
            read_until("'peers': 2", second)
            read_until("'peers': 2", first)
            second.kill()
            read_until("'peers': 1", first)  # the first worker continues alone
        finally:
            for process in (first, second, lighthouse):
                process.kill()


def read_until(text: str, process: subprocess.Popen[str]) -> None:
    printed = []
    for line in process.stdout or ():
        printed.append(line)
        if text in line:
            return
    pytest.fail(f"{process.args} ended without {text}:\n{''.join(printed)}")


# The demo -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("n", [1, 2])
def test_digits_demo_prints_its_table_and_plots_the_loss_curves(n, tmp_path):
    picture = tmp_path / "curves.png"
    output = run_copy("digits_demo.py", "--steps", "10", "--output", picture, n=n, siblings=["digits_report.py"])

    ranks = "1 rank x 96 images" if n == 1 else "2 ranks x 48 images"
    assert output.count(f"Digits: 38,282 parameters, 10 steps of {ranks}") == 1  # from one rank only
    assert f"Loss curves: {picture}" in output
    assert max(map(len, output.splitlines())) <= 100

    number = r"(\S+)"
    way = r"(plain DDP|(?:custom loop|DDP hook), .*?(?:ring|all-to-all))"
    cells = re.findall(rf"(?m)^ +{way} +{number}% +{number} +{number} kB\*? +{number} ms\* +{number} *$", output)
    rows = {title: (accuracy, loss, float(sent), difference) for title, accuracy, loss, sent, _, difference in cells}
    for *_, sent, milliseconds, _ in cells:
        assert float(milliseconds) == pytest.approx(float(sent) / 12.5, abs=0.06)  # 100 Mbit/s are 12.5 kB per ms
    assert re.search(r"ms\* +calculated, not measured: .* at 100 Mbit/s", output)
    assert list(rows) == [
        "plain DDP",
        "custom loop, ring",
        "DDP hook, all-to-all",
        "custom loop, bf16 ring",
        "DDP hook, sqrt8 ring",
        "custom loop, sqrt8 all-to-all",
    ]
    assert rows["DDP hook, all-to-all"] == rows["custom loop, ring"]
    assert rows["plain DDP"] == (*rows["DDP hook, all-to-all"][:3], "-")
    assert rows["DDP hook, all-to-all"][3] == "0"  # the sum of two numbers does not depend on their order
    ring, bf16 = rows["custom loop, ring"][2], rows["custom loop, bf16 ring"][2]
    assert ring == (0 if n == 1 else 153.1)  # 38,282 * 4 B, half of it twice
    assert ring * (1 / 4 + 1 / 256) <= rows["DDP hook, sqrt8 ring"][2] <= ring * (1 / 4 + 1 / 64)  # with shorter blocks
    assert rows["custom loop, sqrt8 all-to-all"][2] == rows["DDP hook, sqrt8 ring"][2]
    assert bf16 == pytest.approx(ring / 2, abs=0.1)
    assert (float(rows["custom loop, bf16 ring"][3]) > 0) == (n > 1)

    pixels = imread(picture)[..., :3]
    assert pixels.shape[0] > 800
    assert pixels.shape[1] > 1000
    for style in STYLES:
        drawn = (np.abs(pixels - to_rgb(style["color"])) < 0.01).all(axis=-1).sum()
        assert drawn > 100, style["color"]


@on_ranks(4)
def test_the_demos_uncompressed_pipelines_match_ddp_up_to_rounding(rank: int, n: int) -> None:
    digits = digits_demo.Digits.load()
    ways = [digits_demo.WAYS[title] for title in ("plain DDP", "custom loop, ring", "DDP hook, all-to-all")]
    ddp, *runs = (digits_demo.train(way, digits, 150, lambda: None) for way in ways)
    assert sum(ddp.losses[-15:]) < sum(ddp.losses[:15]) / 10
    for run in runs:
        assert max((p - q).abs().max() for p, q in zip(run.parameters, ddp.parameters, strict=True)) < 2e-6


@pytest.mark.parametrize(
    ("option", "value", "reason"),
    [
        ("--output", "/nowhere/curves.png", "--output: there is no folder /nowhere"),
        ("--ranks", "0", "--ranks: from 1 to 96, the number of images in a batch"),
        ("--steps", "0", "--steps: at least 1"),
    ],
)
def test_the_demo_rejects_invalid_options_before_training(option, value, reason, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["digits_demo.py", option, value])
    with pytest.raises(SystemExit, match="2"):
        digits_demo.main()
    assert reason in capsys.readouterr().err
