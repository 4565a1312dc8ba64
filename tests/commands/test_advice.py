"""The advice of `plan` is checked against step times from its JSON, and its code runs on real ranks."""

import copy
import functools
import json
import random
import re
import textwrap
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.commands import candidates, gpu_candidates
from ptcollect.commands.advice import FOR_MUON, SQRT4_COST, Choice, choose
from ptcollect.commands.plan import plan
from ptcollect.interpreters.planning.gpu_step import estimate_embedding_share
from tests.commands.test_input import invoke
from tests.support import ranks, scripts
from tests.support.nodes import launch_as

FINE_TUNING = 'chain(diloco(4, outer=sgd()), error_feedback(), bucketize(), compress("int4"), average())'
STEPS = {"sqrt8": 1, "sqrt4": 1.05, "recipes.diloco(20)": 2, FINE_TUNING: 2, "recipes.sparse_loco(10)": 3}
UNITS = {"µs": 1e-6, "ms": 1e-3, "s": 1, "min": 60, "h": 3600}
SETUPS, BATCH_SIZES = 20, 15


def read_advice(options):
    result = invoke(plan, *options.split(), columns=1000)
    assert result.exit_code == 0, result.output
    return result.output.split("\n\n")[-2]


def read_choices(advice):
    """Return the name, the seconds and the code of each choice in `advice`."""
    found = re.findall(
        r"[Uu]se (.+?): ([\d.]+) (\S+) per step.*(?:\n(?:It|This|Accumulate|The whole).*)?((?:\n  .*)*)", advice
    )
    assert found, advice
    return [(name, float(time) * UNITS[unit], textwrap.dedent(code).strip()) for name, time, unit, code in found]


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        ((104, 100, 100, 100, 100), "stock"),
        ((106, 104, 100, 100, 100), "one node"),
        ((108, 106, 100, 91, 48), "sqrt8"),
        ((108, 106, 100, 90, 46), "sqrt4"),
        ((108, 106, 100, 90, 44), "local steps"),
    ],
)
def test_a_more_complex_choice_must_be_five_percent_faster_after_its_allowance(seconds, expected):
    names = ("stock", "one node", "sqrt8", "sqrt4", "local steps")
    assert choose(list(map(Choice, names, seconds, (1, 1, 1, 1.05, 2)))).name == expected


# Random jobs --------------------------------------------------------------------------------------------------------


def draw_jobs(seed):
    """Yield the options of one model on one cluster, at several batch sizes."""
    rng = random.Random(seed)
    backend, wrapper, sizes = [
        ("gloo", "ddp", (1e6, 10e6, 25e6, 82e6)),
        ("nccl", "ddp", (25e6, 124e6, 350e6, 1e9)),
        ("nccl", "hsdp", (350e6, 1e9, 3e9)),
        ("nccl", "fsdp", (1e9, 3e9, 8e9, 70e9)),
    ][seed % 4]
    job = {"backend": backend, "wrapper": wrapper, "params": int(rng.choice(sizes))}
    if backend == "gloo":
        nodes, node_size = rng.choice([(2, 1), (4, 1), (8, 1), (2, 2)])
        flops, least_tokens, rates = 5e10, 64, ("20mbit", "200mbit", "1gbit", "10gbit")
    else:
        clusters = [(2, 4), (4, 4), (2, 8), (8, 8)]
        nodes, node_size = rng.choice(clusters if wrapper == "hsdp" else [*clusters, (1, 4), (4, 1)])
        flops, least_tokens, rates = 1.2e14, 2048, ("1gbit", "10gbit", "25gbit", "100gbit", "400gbit")
        job["inside-bandwidth"] = "230GB/s" if node_size == 8 else rng.choice(["4GB/s", "12GB/s"])
        job["param-dtype"] = rng.choice(["float32", "float32", "bfloat16"])
    job |= {"world": nodes * node_size, "ranks-per-node": node_size, "bandwidth": rng.choice(rates), "latency": "100us"}
    for index in range(BATCH_SIZES):
        tokens = least_tokens * 32 ** ((index + rng.random()) / BATCH_SIZES)
        yield job | {"compute": 6 * job["params"] * tokens / flops, "micro-batches": 1 + int(tokens // 16384)}


def format_options(job):
    options = job | {"compute": f"{job['compute']}s"}
    return " ".join(f"--{option} {value}" for option, value in options.items())


@pytest.fixture
def cached_traffic(monkeypatch):
    """Simulate a pipeline's traffic once for all batch sizes."""
    count_load, loads = gpu_candidates.count_load, {}

    def count_once(pipeline, tree, state, cluster, link, check):
        key = (pipeline, *((leaf.shape, leaf.dtype) for leaf in tree.values()), cluster.size, link, check)
        if key not in loads:
            loads[key] = count_load(pipeline, tree, state, cluster, link, check)
        return copy.copy(loads[key])

    monkeypatch.setattr(gpu_candidates, "count_load", count_once)
    monkeypatch.setattr(candidates, "plan", functools.cache(pc.plan))
    monkeypatch.setattr("ptcollect.commands.plan._list_default_names", lambda *_: ("dense",))


def predict_step(job, pipeline, file):
    """Return the step time of `pipeline` or "stock" from the JSON of `plan`, without running the advice."""
    name = "dense" if pipeline == "stock" else pipeline
    with mock.patch("ptcollect.commands.plan.advise", return_value=[]):
        assert invoke(plan, *format_options(job).split(), "--pipelines", name, "--json", file).exit_code == 0
    rows = {row["name"]: row for row in json.loads(file.read_text())}
    compute, params = job["compute"], job["params"]
    if job["backend"] == "nccl":
        return compute + rows["stock bf16" if pipeline == "stock" else name]["seconds"]
    row = rows[name]
    early_share = min(1 - estimate_embedding_share(params), max(1 - 25 * 2**20 / (4 * params), 0))
    hidden = early_share * min(row["stages"]["average"], 2 / 3 * compute) if row["every"] == 1 else 0
    codec = 0 if pipeline == "stock" else 2e-9 * params / row["every"]
    return compute + row["seconds"] - hidden + codec


def check_advice(job, file):
    """Check the advice for `job` against each choice that needs no extra steps, and return its choices."""
    has_nodes, is_fsdp = job["world"] > job["ranks-per-node"], job["wrapper"] == "fsdp"
    node_size = job["ranks-per-node"] if has_nodes or is_fsdp else 1

    def predict_node(batches):
        if node_size == 1 or job["wrapper"] == "hsdp":
            return batches * job["compute"]
        node = job | {"world": node_size} | {key: batches * job[key] for key in ("compute", "micro-batches")}
        return predict_step({"inside-bandwidth": "100gbit"} | node, "stock", file)

    stock, one_node = predict_step(job, "stock", file), predict_node(job["world"] // node_size)
    unchanged = [stock, predict_step(job, "sqrt8", file)]
    on_one_node, fits = [one_node], True
    advice = read_advice(format_options(job))
    if is_fsdp and has_nodes:
        hsdp = job | {"wrapper": "hsdp", "compute": predict_node(1)}
        gigabytes = job["params"] * (16 if job["param-dtype"] == "float32" else 8) / node_size / 1e9
        fits = gigabytes < 80
        on_one_node += [predict_step(hsdp, name, file) for name in ("stock", "sqrt8") if fits]
        assert f"{gigabytes:g} GB per GPU" in advice
        assert ("does not fit an 80 GB GPU" in advice) != fits

    choices = read_choices(advice)
    for index, (name, printed, code) in enumerate(choices):
        pipeline = match[1] if (match := re.search(r"attach\('(.*?)'", code)) else "stock"
        is_one_node, is_hsdp = "torchrun" in code, name.startswith("HSDP")
        seconds = one_node if is_one_node else predict_step(hsdp if is_hsdp else job, pipeline, file)
        steps = 1 if pipeline == "stock" else STEPS[pipeline]
        is_fallback = is_fsdp and index == 1
        rivals = unchanged + on_one_node if fits and not is_fallback else unchanged
        assert printed == pytest.approx(seconds, rel=0.006), advice
        assert steps * seconds <= stock, advice
        assert steps * seconds <= (1.05 if steps == 1 else 1) * min(rivals), advice
        if one_node < seconds and not is_fallback:
            assert re.search(r"would take only .* on one", advice), advice
        if is_fsdp and (is_one_node or is_hsdp):
            assert fits
            assert "If that does not fit" in advice
        if pipeline == "sqrt4" and not is_fallback:
            assert FOR_MUON in advice
        if steps > 1:
            assert (SQRT4_COST if pipeline == "sqrt4" else f"{steps} times the steps") in advice
    return choices


def list_lines(wrapper, choices):
    """Return the distinct lines of code in `choices`, apart from the numbers of ranks."""
    lines = [line for _, _, code in choices for line in code.splitlines()]
    return {(wrapper, re.sub(r"(?<= \()\d+|(?<= )\d+", "N", line)) for line in lines}


@pytest.mark.usefixtures("cached_traffic")
@pytest.mark.parametrize("seed", range(SETUPS))
def test_the_advice_for_random_jobs_is_never_slower_than_a_simple_alternative(seed, tmp_path):
    for job in draw_jobs(seed):
        choices = check_advice(job, tmp_path / "rows.json")
        assert list_lines(job["wrapper"], choices) <= list_lines(job["wrapper"], list_examples(job["wrapper"]))


# The printed code ---------------------------------------------------------------------------------------------------


@functools.cache
def list_examples(wrapper):
    """Return every choice that `plan` can print for 4 GPUs, whether it wins or not."""
    with mock.patch("ptcollect.commands.advice.choose", wraps=choose) as spy:
        for node_size in (1, 2):
            job = f"--backend nccl --params 10k --world 4 --ranks-per-node {node_size} --wrapper {wrapper}"
            read_advice(f"{job} --compute 1us --pipelines sqrt8,sqrt4" + " --weights sqrt8" * (wrapper == "fsdp"))
    choices = {choice.code: choice for call in spy.call_args_list for choice in call.args[0]}
    return [(choice.name, choice.seconds, textwrap.dedent("\n".join(code))) for code, choice in choices.items()]


def train_with_code(rank, n, wrapper, programs):
    hook = default_hooks.bf16_compress_hook
    create_optimizer = "optimizer = torch.optim.AdamW(model.parameters(), lr=0.03)"
    for program in programs:
        torch.manual_seed(0)
        model, inputs = torch.nn.Linear(8, 8), torch.randn(n, 16, 8)
        names = {"torch": torch, "pc": pc, "model": model}
        if wrapper == "ddp":
            names["model"] = model = DistributedDataParallel(model)
            exec(create_optimizer, names)
        code = program.replace('"cuda"', '"cpu"').replace("# Create the optimizer here.", create_optimizer)
        with (
            launch_as({"GROUP_RANK": str(rank // 2)}),
            # torch's CPU build rejects the hook by its name, although gloo can run it.
            mock.patch.object(default_hooks, "bf16_compress_hook", lambda state, bucket: hook(state, bucket)),  # noqa: PLW0108
        ):
            exec(code, names)
            losses = []
            for _ in range(20 if "loco" in code else 2):
                names["optimizer"].zero_grad()
                loss = model(inputs[rank]).square().mean()
                loss.backward()
                names["optimizer"].step()
                losses.append(loss.item())
        assert losses[-1] < losses[0], program
        outputs = [None] * n
        with torch.no_grad():
            dist.all_gather_object(outputs, model(inputs[0]).tolist())
        assert outputs == [outputs[0]] * n, program


@pytest.mark.parametrize("wrapper", ["ddp", "hsdp", "fsdp"])
def test_the_printed_code_trains_on_real_ranks(wrapper):
    programs_by_world = {}
    for name, _, code in list_examples(wrapper):
        if "stock" in name:
            stock = code
        launch = re.match(r"torchrun .* (\d+) train.py", code)
        program = code[launch.end() :] if launch else code
        programs_by_world.setdefault(int(launch[1]) if launch else 4, []).append(program)
    for world, programs in programs_by_world.items():
        whole = [code if wrapper == "ddp" or "fully_shard" in code else f"{stock}\n{code}" for code in programs]
        ranks.run(world, train_with_code, {"wrapper": wrapper, "programs": whole}, new=True)


def test_the_printed_launch_starts_one_node(tmp_path):
    ((_, _, code),) = read_choices(read_advice("--params 10k --world 2 --bandwidth 1mbit --compute 1ms"))
    program, *options, script = code.split()
    assert program == "torchrun"
    (tmp_path / script).write_text("import os; print('world', os.environ['WORLD_SIZE'])")
    assert "world 1" in scripts.run("-m", "torch.distributed.run", *options, str(tmp_path / script))


# Single jobs --------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("cached_traffic")
def test_plain_ddp_is_advised_on_cpus_where_backward_hides_its_transfer():
    # Without overlap, the steps would take 2.52 s and, with sqrt8, 2.13 s.
    assert read_advice("--params 82M --world 2 --bandwidth 5gbit --compute 2s").startswith("Use plain DDP")


def test_an_unmeasured_pipeline_wins_only_if_it_is_named_and_three_times_as_fast():
    job = "--backend nccl --params 900k --world 2 --bandwidth 10mbit --compute 300ms"
    assert "topk" not in read_advice(job)
    assert "topk" not in read_advice(f"{job} --pipelines topk")
    sparse = "chain(error_feedback(),bucketize(),compress(codecs.topk(0.0001)),all_gather_avg())"
    job = f"--backend nccl --params 900k --world 8 --bandwidth 1mbit --compute 1s --pipelines {sparse}"
    assert re.search(r"[Uu]se chain.*topk.*\nIts convergence was not measured", read_advice(job))


def test_the_advice_says_if_it_has_assumed_the_network():
    job = "--backend nccl --params 900k --world 2 --compute 1s --pipelines dense"
    assert read_advice(job).startswith("This assumes a node for each rank")
    assert read_advice(f"{job} --ranks-per-node 2").startswith("Use ")


@pytest.mark.parametrize(("frozen", "is_advised"), [("1B", True), ("19.995B", False)])
def test_local_steps_are_advised_only_if_their_state_fits_the_gpu(frozen, is_advised):
    job = "--backend nccl --params 900k --world 8 --bandwidth 1mbit --compute 1s --pipelines dense"
    assert ("local steps" in read_advice(f"{job} --frozen-params {frozen}")) == is_advised


def test_a_single_gpu_keeps_the_stock_setting():
    assert read_advice("--backend nccl --params 900k --world 1 --compute 10us").startswith("Use plain DDP")


def test_compressed_weights_do_not_excuse_an_unmeasured_codec():
    job = "--backend nccl --params 70B --world 16 --ranks-per-node 8 --wrapper fsdp --bandwidth 10gbit --compute 1s"
    advice = read_advice(f"{job} --weights sqrt8 --pipelines sqrt8,sign")
    assert advice.startswith("Use sqrt8 with compressed weights")
