"""The advice of `plan` is checked against its JSON and against measured steps, and its code runs on real ranks."""

import copy
import functools
import json
import random
import re
import textwrap
from statistics import median
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from benchmarks.harness.hooks import read_results
from ptcollect.commands import candidates, gpu_candidates
from ptcollect.commands.advice import choose
from ptcollect.commands.choices import SMALL_COSTS, Choice
from ptcollect.commands.plan import plan
from tests.commands.test_input import invoke
from tests.support import ranks, scripts
from tests.support.nodes import launch_as

FINE_TUNING = 'chain(diloco(4, outer=sgd()), error_feedback(), bucketize(), compress("int4"), average())'
STEPS = {
    "stock": 1,
    "sqrt8": 1,
    "sqrt5": 1.01,
    "sqrt4": 1.05,
    "recipes.diloco(20)": 2,
    FINE_TUNING: 2,
    "recipes.sparse_loco(10)": 3,
}
UNITS = {"µs": 1e-6, "ms": 1e-3, "s": 1, "min": 60, "h": 3600}
SETUPS, BATCH_SIZES = 20, 15
NOTHING_FITS = "None of the compared choices fits."


def read_output(options):
    """Return the table's step times by name, and the advice."""
    result = invoke(plan, *options.split(), columns=1000)
    assert result.exit_code == 0, result.output
    _, table, advice, _, _ = result.output.split("\n\n")
    rows = re.findall(r"^(.+?)[ *!]+([\d.]+) (µs|ms|s|min|h) ", table, re.MULTILINE)
    return {name: float(time) * UNITS[unit] for name, time, unit in rows}, advice


def read_advice(options):
    return read_output(options)[1]


def read_choices(advice):
    """Return the name, the seconds and the code of each choice in `advice`."""
    details = r"(?:\nThe (?:layout|gain).*)?(?:\n(?:It|This|Accumulate).*)?"
    found = re.findall(rf"[Uu]se (.+?): ([\d.]+) (\S+) per step.*{details}((?:\n  .*)*)", advice)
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
    cards = random.Random(f"cards {seed}")
    for index in range(BATCH_SIZES):
        tokens = least_tokens * 32 ** ((index + rng.random()) / BATCH_SIZES)
        if backend == "nccl":
            job["gpu-memory"] = f"{cards.choice([16, 24, 48, 80])}GB"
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


def predict_steps(job, pipelines, file):
    """Return the step time and the extra bytes of "stock" and of `pipelines`, from the JSON of `plan` on GPUs."""
    with mock.patch("ptcollect.commands.plan.advise", return_value=[]):
        options = {key.replace("-", "_"): value for key, value in job.items()}
        options |= {"params": str(job["params"]), "compute": f"{job['compute']}s"}
        plan(**options, pipelines=["dense", *pipelines], json_file=file)
    return {
        row["name"].removesuffix(" bf16"): (job["compute"] + row["seconds"], row["state_bytes"] + row["peak_bytes"])
        for row in json.loads(file.read_text())
    }


def predict_node(job, batches, file):
    """Return the step time of one node. FSDP2 reduces in every pass, and DDP only in the last."""
    if job["ranks-per-node"] in (1, job["world"]) or job["wrapper"] == "hsdp":
        return batches * job["compute"]
    passes, node = batches * job["micro-batches"], job | {"world": job["ranks-per-node"]}
    if job["wrapper"] == "ddp":
        node |= {"compute": batches * job["compute"], "micro-batches": passes}
        return predict_steps(node, [], file)["stock"][0]
    node |= {"compute": job["compute"] / job["micro-batches"], "micro-batches": 1}
    return passes * predict_steps(node, [], file)["stock"][0]


def count_model_bytes(job, shards, *, keeps_gradients=False):
    weights = gradients = job["params"] * (4 if job["param-dtype"] == "float32" else 2)
    moments = 2 * weights
    return (weights + gradients + moments) / shards + 2 * job["params"] * keeps_gradients


def read_card_bytes(job):
    return 1e9 * int(job["gpu-memory"].removesuffix("GB"))


def read_program(code):
    """Return the number of shards that `code` makes, and its pipeline, "stock" or "one node"."""
    shards = int(match[1]) if (match := re.search(r"(\d+),?\), mesh_dim_names", code)) else 1
    pipeline = match[1] if (match := re.search(r"attach\('(.*?)'", code)) else "stock"
    return shards, "one node" if "torchrun" in code else pipeline


def predict_programs(job, advised, file):
    """Return the seconds and the bytes per GPU of the `advised` programs, and of all that need no extra steps."""
    world, node_size = job["world"], job["ranks-per-node"]
    layouts = {1: job | {"wrapper": "ddp"}, {"ddp": 1, "hsdp": node_size, "fsdp": world}[job["wrapper"]]: job}
    if job["wrapper"] == "fsdp" and 1 < node_size < world:
        layouts[node_size] = job | {"wrapper": "hsdp", "compute": predict_node(job, 1, file)}
    programs, card = {}, read_card_bytes(job)
    for shards, layout in layouts.items():
        model = count_model_bytes(job, shards, keeps_gradients=shards == world and job["micro-batches"] > 1)
        if model > card:
            continue
        pipelines = {name for count, name in advised if count == shards} - {"stock", "one node"}
        for name, (seconds, extra) in predict_steps(layout, {"sqrt8", *pipelines}, file).items():
            programs[shards, name] = seconds, model + extra
        if shards < world:
            batches = world // node_size if node_size < world else world
            programs[shards, "one node"] = predict_node(layout, batches, file), model
    _, own_bytes = programs.get((max(layouts), "stock"), (None, card))
    limit = max(0.8 * card, (own_bytes + card) / 2)
    return {program: cost for program, cost in programs.items() if cost[1] < limit}


def check_on_gpus(job, advice, choices, file):
    advised = [read_program(code) for _, _, code in choices]
    programs = predict_programs(job, advised, file)
    own_shards = {"ddp": 1, "hsdp": job["ranks-per-node"], "fsdp": job["world"]}[job["wrapper"]]
    fits = (own_shards, "stock") in programs
    assert (f"does not fit in {read_card_bytes(job) / 1e9:g} GB" in advice) != fits, advice
    assert any(shards == own_shards for shards, _ in advised) == fits, advice
    assert bool(advised) == bool(programs), advice
    for index, ((_, printed, code), (shards, pipeline), gigabytes) in enumerate(
        zip(choices, advised, re.findall(r"It needs ([\d.]+) GB", advice), strict=True)
    ):
        seconds, memory = programs[shards, pipeline]
        assert memory < read_card_bytes(job), advice
        assert printed == pytest.approx(seconds, rel=0.006), advice
        assert float(gigabytes) == pytest.approx(memory / 1e9, rel=0.006, abs=0.006), advice
        steps, min_shards = STEPS.get(pipeline, 1), shards if index else 1
        for (rival_shards, rival), (rival_seconds, _) in programs.items():
            if rival_shards >= min_shards and rival in ("stock", "sqrt8", "one node"):
                assert steps * seconds <= (1.05 if steps == 1 else 1) * rival_seconds, advice
        attaches_between_nodes = "attach" in code and job["world"] > job["ranks-per-node"]
        assert ("NCCL_LAUNCH_ORDER_IMPLICIT=1" in code) == attaches_between_nodes, advice
        if shards > 1 and pipeline == "one node":
            assert "micro-batch" not in code


def check_advice(job, file):
    """Check the advice for `job` against its table and each choice that needs no extra steps; return its choices."""
    table, advice = read_output(format_options(job))
    choices = [] if NOTHING_FITS in advice else read_choices(advice)
    assert list(table)[: len(choices)] == [name for name, _, _ in choices], advice
    for name, seconds, code in choices:
        _, pipeline = read_program(code)
        steps = STEPS.get(pipeline, 1)
        assert table[name] == seconds, advice
        assert ("handle.finish()" in code) == ("loco" in pipeline), advice
        if steps > 1:
            assert SMALL_COSTS.get(pipeline, f"{steps} times the steps") in advice
        if job["backend"] == "gloo":  # the times themselves are compared with measured ones below
            assert steps * seconds <= min(table["plain DDP"], 1.06 * job["world"] * job["compute"]), advice
    if job["backend"] == "nccl":
        check_on_gpus(job, advice, choices, file)
    return choices


def list_lines(wrapper, choices):
    """Return the distinct lines of code in `choices`, apart from the numbers of ranks."""
    lines = [line for _, _, code in choices for line in code.splitlines() if not line.startswith("#")]
    return {(wrapper, re.sub(r"(?<= \()\d+|(?<= )\d+", "N", line)) for line in lines}


@pytest.mark.usefixtures("cached_traffic")
@pytest.mark.parametrize("seed", range(SETUPS))
def test_the_advice_for_random_jobs_is_never_slower_than_a_simple_alternative(seed, tmp_path):
    for job in draw_jobs(seed):
        choices = check_advice(job, tmp_path / "rows.json")
        assert list_lines(job["wrapper"], choices) <= list_lines(job["wrapper"], list_examples(job["wrapper"]))


# Measured steps -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("link", read_results("link_speed"))
def test_the_advice_on_cpus_is_within_a_tenth_of_the_fastest_measured_choice(link):
    results = read_results("link_speed")
    measured = {name: median(times) for name, times in results[link]["seconds"].items()}
    compute = min(map(median, results["loopback"]["seconds"].values()))
    network = "--ranks-per-node 2" if link == "loopback" else f"--bandwidth {link} --latency 100us"
    advice = read_advice(f"--params 82M --world 2 {network} --compute {compute}s --pipelines dense")
    ((name, predicted, _),) = read_choices(advice)
    seconds = measured[{"plain DDP": "ddp", "one node": "one rank"}.get(name, name)]
    fastest = min(measured[rival] for rival in ("ddp", "fp16", "stock_bf16", "dense", "sqrt8", "one rank"))
    assert STEPS.get(name, 1) * seconds <= 1.1 * fastest, advice
    assert predicted == pytest.approx(seconds, rel=0.25)


# The printed code ---------------------------------------------------------------------------------------------------


@functools.cache
def list_examples(wrapper):
    """Return every choice that `plan` can print for 4 GPUs, whether it wins or not."""
    with (
        mock.patch("ptcollect.commands.advice.choose", wraps=choose) as spy,
        mock.patch("ptcollect.commands.advice._is_worth_planning", return_value=True),
    ):
        for node_size in (1, 2):
            job = f"--backend nccl --params 10k --world 4 --ranks-per-node {node_size} --wrapper {wrapper}"
            read_advice(f"{job} --compute 1us --pipelines sqrt8,sqrt5" + " --weights sqrt8" * (wrapper == "fsdp"))
    choices = {choice.code: choice for call in spy.call_args_list for choice in call.args[0]}
    return [(choice.name, choice.seconds, code) for code, choice in choices.items()]


def train_with_code(rank, n, wrapper, programs):
    hook = default_hooks.bf16_compress_hook
    create_optimizer = "optimizer = AdamW(model.parameters(), lr=0.03)"
    for program in programs:
        torch.manual_seed(0)
        model, inputs = torch.nn.Linear(8, 8), torch.randn(n, 16, 8)
        names = {"model": model, "AdamW": torch.optim.AdamW}
        if wrapper == "ddp":
            names["model"] = model = DistributedDataParallel(model)
            exec(create_optimizer, names)
        code = program.replace('"cuda"', '"cpu"').replace("# Create the optimizer here.", create_optimizer)
        with (
            launch_as({"GROUP_RANK": str(rank // 2)}),
            # torch's CPU build rejects the hook by its name, although gloo can run it.
            mock.patch.object(default_hooks, "bf16_compress_hook", lambda state, bucket: hook(state, bucket)),  # noqa: PLW0108
        ):
            before, _, after = code.partition("# Train here.")
            exec(before, names)
            model, losses = names["model"], []
            for _ in range(2):
                names["optimizer"].zero_grad()
                loss = model(inputs[rank]).square().mean()
                loss.backward()
                names["optimizer"].step()
                losses.append(loss.item())
            exec(after, names)
        assert losses[-1] < losses[0], program
        outputs = [None] * n
        with torch.no_grad():
            dist.all_gather_object(outputs, model(inputs[0]).tolist())
        assert outputs == [outputs[0]] * n, program


@pytest.mark.parametrize("wrapper", ["ddp", "hsdp", "fsdp"])
def test_the_printed_code_trains_on_real_ranks(wrapper):
    programs_by_world = {}
    for _, _, code in list_examples(wrapper):
        if wrapper == "hsdp" and "fully_shard" not in code:  # "fsdp" has the same programs
            continue
        launch = re.match(r"\$ torchrun .* (\d+) train.py", code)
        programs_by_world.setdefault(int(launch[1]) if launch else 4, []).append(re.sub(r"^\$ .*", "", code))
    for world, programs in programs_by_world.items():
        ranks.run(world, train_with_code, {"wrapper": wrapper, "programs": programs}, new=True)


def test_the_printed_launch_starts_one_node(tmp_path):
    ((_, _, code),) = read_choices(read_advice("--params 10k --world 2 --bandwidth 1mbit --compute 1ms"))
    _, program, *options, script = code.split()
    assert program == "torchrun"
    (tmp_path / script).write_text("import os; print('world', os.environ['WORLD_SIZE'])")
    assert "world 1" in scripts.run("-m", "torch.distributed.run", *options, str(tmp_path / script))


# Single jobs --------------------------------------------------------------------------------------------------------


def test_plain_ddp_is_advised_on_cpus_where_backward_hides_its_transfer():
    # Without overlap, the steps would take 6.9 s and, with sqrt8, 6.4 s.
    advice = read_advice("--params 82M --world 2 --bandwidth 5gbit --compute 6s --pipelines dense")
    assert advice.startswith("Use plain DDP")


def test_a_tiny_model_on_one_host_keeps_plain_ddp():
    advice = read_advice("--params 900k --world 2 --ranks-per-node 2 --compute 10ms --pipelines dense")
    assert advice.startswith("Use plain DDP")


def test_ddp_is_advised_for_lora_that_fits_one_gpu():
    job = "--backend nccl --wrapper fsdp --world 8 --inside-bandwidth 12GB/s --param-dtype bfloat16 --compute 550ms"
    advice = read_advice(f"{job} --params 500k --frozen-params 8B")
    assert [name for name, _, _ in read_choices(advice)] == ["stock DDP", "the stock setting"]
    assert re.findall(r"needs (\S+) GB", advice) == ["16", "2"]


def test_ddp_is_not_advised_if_it_leaves_no_room_for_activations():
    job = "--backend nccl --wrapper fsdp --world 4 --inside-bandwidth 4GB/s --param-dtype bfloat16 --compute 4s"
    assert "DDP" not in read_advice(f"{job} --params 500k --frozen-params 39B")


def test_a_job_under_hsdp_is_told_to_compare_ddp_and_to_switch_its_all_reduce_back_on():
    job = "--backend nccl --wrapper hsdp --world 4 --ranks-per-node 2 --compute 7s --micro-batches 4 --pipelines dense"
    advice = read_advice(f"{job} --params 500k --frozen-params 4B")
    assert re.search(r"fits under DDP, with 16 GB.*--wrapper ddp", advice)
    assert "set_requires_all_reduce(is_last)" in advice


def test_sharded_gradients_are_not_proposed_if_they_do_not_fit_either():
    job = "--backend nccl --wrapper fsdp --params 70B --world 8 --compute 20s --micro-batches 4"
    assert "Shard it over more GPUs" in read_advice(job)


def test_unsharded_gradients_count_only_where_fsdp_skips_the_reduction():
    job = "--backend nccl --wrapper fsdp --params 30B --world 16 --ranks-per-node 8 --bandwidth 25gbit --compute 3s"
    with mock.patch("ptcollect.commands.job.PlanJob.list_less_sharded", return_value=[]):  # HSDP is slow to plan
        advice = read_advice(f"{job} --micro-batches 2")
    assert advice.startswith("Your job needs 90 GB per GPU, and does not fit")  # 16 * 30 / 16 + 2 * 30
    assert [name for name, _, _ in read_choices(advice)] == ["one node"]
    assert re.search(r"It needs 60 GB.*Reduce the gradients in every backward pass", advice)
    assert "_sync" not in advice


def test_nothing_is_advised_for_a_model_that_does_not_fit():
    advice = read_advice("--backend nccl --params 1k --frozen-params 28B --world 2 --compute 1s --pipelines dense")
    assert re.search(r"needs 112 GB per GPU, and does not fit.*--wrapper fsdp", advice)
    assert NOTHING_FITS in advice
    assert "Use " not in advice


SHARDED = "--backend nccl --world 8 --ranks-per-node 4 --bandwidth 10gbit --wrapper fsdp --pipelines sqrt8"


def test_a_smaller_gpu_gets_a_layout_that_fits_it():
    job = f"{SHARDED} --params 1M --frozen-params 12B --inside-bandwidth 4GB/s --compute 1.1s"
    for option, gigabytes in ("", 48), ("--gpu-memory 24GB", 12), ("--gpu-memory 14GB", 6):  # DDP, HSDP and FSDP2
        assert re.search(r"It needs (\S+) GB", read_advice(f"{job} {option}"))[1] == str(gigabytes)


@pytest.mark.parametrize(
    ("memory", "stock", "limit"),
    [(24, 4, 19.2), (80, 4, 64), (192, 4, 153.6), (80, 70, 75), (80, 90, 80)],
    ids=["small GPU", "medium GPU", "large GPU", "little room under stock", "stock does not fit"],
)
def test_activations_get_a_fifth_of_the_gpu_or_half_of_what_the_stock_setting_leaves(memory, stock, limit):
    def fits(gigabytes):
        stock_choice = Choice("stock", 1.0, gpu_bytes=stock * 1e9)
        return Choice("other", 1.0, gpu_bytes=gigabytes * 1e9).fits(stock_choice, memory * 1e9)

    assert fits(limit - 0.1)
    assert not fits(limit + 0.1)


def test_the_gain_of_another_layout_is_not_credited_to_the_codec():
    job = f"{SHARDED} --params 3B --inside-bandwidth 12GB/s --compute 17.6s --micro-batches 8 --gpu-memory 24GB"
    table, advice = read_output(job)
    assert advice.startswith("Use HSDP with sqrt8")
    stock, layout, advised = (table[name] for name in ("the stock setting", "stock HSDP", "HSDP with sqrt8"))
    found = re.search(r"alone saves (\S+) s: stock HSDP takes (\S+) s. ptcollect saves (\d+)% .* or (\S+) s", advice)
    expected = [stock - layout, layout, 100 * (1 - advised / layout), layout - advised]
    assert list(map(float, found.groups())) == pytest.approx(expected, rel=0.05)


def test_the_break_even_point_of_local_steps_is_printed_where_they_lose():
    # A round sends 0.9 MB in 2.8 s, once in 20 steps. One node takes 2 s.
    advice = read_advice("--backend nccl --params 900k --world 2 --bandwidth 2.6mbit --compute 1s --pipelines dense")
    assert advice.startswith("Use one node: 2 s")
    assert "recipes.diloco(20) takes 1.14 s, and wins if it needs under 1.75 times the steps" in advice


def test_a_pipeline_that_cannot_win_is_not_planned():
    with mock.patch("ptcollect.commands.job.read_pipeline", wraps=pc.parse) as spy:
        read_advice("--params 10k --world 2 --bandwidth 100kbit --compute 1s --pipelines dense")
    assert [call.args[0] for call in spy.call_args_list] == ["dense", "sqrt8", "sqrt5", "recipes.diloco(20)"]


def test_an_unmeasured_pipeline_wins_only_if_it_is_named_and_three_times_as_fast():
    job = "--backend nccl --params 900k --world 2 --bandwidth 10mbit --compute 300ms"
    assert "topk" not in read_advice(job)
    assert "topk" not in read_advice(f"{job} --pipelines topk")
    sparse = "chain(error_feedback(),bucketize(),compress(codecs.topk(0.0001)),all_gather_avg())"
    job = f"--backend nccl --params 900k --world 8 --bandwidth 1mbit --compute 1s --pipelines {sparse}"
    assert re.search(r"[Uu]se chain.*topk.*\n.*Its convergence was not measured", read_advice(job))


@pytest.mark.parametrize(("frozen", "is_advised"), [("1B", True), ("19.995B", False)])
def test_local_steps_are_advised_only_if_their_state_fits_the_gpu(frozen, is_advised):
    job = "--backend nccl --params 900k --world 8 --bandwidth 1mbit --compute 1s --pipelines dense"
    assert ("loco" in read_advice(f"{job} --frozen-params {frozen}")) == is_advised


def test_a_single_gpu_keeps_the_stock_setting():
    assert read_advice("--backend nccl --params 900k --world 1 --compute 10us").startswith("Use plain DDP")


def test_compressed_weights_do_not_excuse_an_unmeasured_codec():
    job = "--backend nccl --params 70B --world 16 --ranks-per-node 8 --wrapper fsdp --bandwidth 10gbit --compute 1s"
    advice = read_advice(f"{job} --weights sqrt8 --pipelines sqrt8,sign")
    assert advice.startswith("Use sqrt8 + weights")
