"""The program of docs/planning.md that reads the metrics, and examples/count_zeroed.py."""

import io
import re
from contextlib import redirect_stdout

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from tests.support.pages import DOCS, read_blocks
from tests.support.platforms import LOOPBACK
from tests.support.ranks import on_ranks
from tests.support.scripts import EXAMPLES, run

PAGE = DOCS / "planning.md"


def test_the_example_prints_the_traffic_of_one_node(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "gain.py").write_text(read_blocks(PAGE, "python")[0].text)
    arguments = re.search(r"`torchrun (.*?)`", PAGE.read_text(encoding="utf-8"))[1].split()
    output = run("-m", "torch.distributed.run", *arguments, GLOO_SOCKET_IFNAME=LOOPBACK)
    metrics = {key: float(value) for key, value in re.findall(r"rank 0: (\w+) = ([\d.]+)", output)}
    assert metrics["bytes"] == pytest.approx(512 * 64, rel=0.05)  # a byte for each element
    assert metrics["compression_ratio"] == pytest.approx(4, rel=0.05)
    assert metrics["bytes_between_nodes"] == 0


def load_recipe():
    names = {"__name__": "recipe"}
    exec((EXAMPLES / "count_zeroed.py").read_text(encoding="utf-8"), names)
    return names


def train(pipeline, rank, wrapper, dtype, raw):
    """Return the gradients after three steps with accumulation. `raw` names the data that has one huge column."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(32, 32), torch.nn.PReLU(init=1.0).requires_grad_(False)).to(dtype)
    if wrapper == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(model)
    elif wrapper == "hsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard")))
    optimizer = torch.optim.AdamW(model.parameters())
    handle = pc.attach(pipeline, model, optimizer)
    torch.manual_seed(1 + rank)

    def run_backward():
        data = {"inputs": torch.randn(16, 32, dtype=dtype), "targets": torch.randn(16, 32, dtype=dtype)}
        if raw:
            data[raw][:, ::16] *= 1e6
        (model(data["inputs"]) - data["targets"]).square().mean().backward()

    for _ in range(3):
        optimizer.zero_grad()
        with handle.no_sync():
            run_backward()
        run_backward()
        optimizer.step()
    handle.remove()
    grads = [param.grad for param in model.parameters() if param.requires_grad]
    return [grad.to_local() for grad in grads] if wrapper == "hsdp" else grads


@on_ranks(4, wrapper=["plain", "ddp", "hsdp"], dtype=[torch.float32, torch.bfloat16])
def test_the_recipe_reports_raw_data_and_changes_no_gradient(rank, n, wrapper, dtype):
    for raw, expected in {"inputs": ["0.weight"], "targets": ["0.bias"], None: []}.items():
        recipe = load_recipe()
        grads = train(recipe["checked"], rank, wrapper, dtype, raw)
        with redirect_stdout(io.StringIO()) as output:
            recipe["report_zeroed"]()
        assert re.findall(r"(\S+): ", output.getvalue()) == expected
    torch.testing.assert_close(grads, train("sqrt8", rank, wrapper, dtype, None), rtol=0, atol=0)


@on_ranks(2)
def test_the_recipe_raises_between_shards_where_it_would_count_too_few(rank, n):
    model = fully_shard(torch.nn.Linear(8, 8), mesh=init_device_mesh("cpu", (n,)))
    with pytest.raises(pc.PipelineError, match="count_zeroed"):
        pc.attach(load_recipe()["checked"], model)
