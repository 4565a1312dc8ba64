"""Tests the predictions of `plan --backend nccl` against manually calculated times and sizes.

The test job has 96M parameters and runs on two nodes of four GPUs. At that model size, `plan` assumes that a third of
the gradients are sent after backward ends. An all-reduce sends the whole gradient between the two nodes once: 192 MB in
bfloat16, which takes 192 ms.
"""

import json
import re

import pytest

import ptcollect as pc
from ptcollect.commands.plan import plan
from tests.commands.test_input import invoke

JOB = ("--backend", "nccl", "--params", "96M", "--world", 8, "--latency", "0s", "--inside-latency", "0s")
DILOCO = "chain(diloco(500), bucketize(device_cap='128MiB'), average())"
NODES = ("--ranks-per-node", 4, "--bandwidth", "1GB/s", "--memory-bandwidth", "1000GB/s")
FSDP = (*NODES, "--wrapper", "fsdp")
STOCK = "stock bf16"
INT8_BYTES = 96e6 * 260 / 256  # a block of 256 elements has a float32 scale


@pytest.fixture
def run(tmp_path):
    def run_plan(*options):
        result = invoke(plan, *JOB, "--json", tmp_path / "rows.json", *options)
        assert result.exit_code == 0, result.output
        return {row["name"]: row for row in json.loads((tmp_path / "rows.json").read_text())}, result.output

    return run_plan


def close(value):
    return pytest.approx(value, rel=0.01)  # buckets are padded


@pytest.mark.parametrize(("compute", "exposed"), [("0s", 0.192), ("90ms", 0.192 - 0.04), ("900ms", 0.192 / 3)])
def test_predicted_transfer_time_excludes_the_part_that_overlaps_backward(run, compute, exposed):
    rows, _ = run(*NODES, "--compute", compute, "--pipelines", "bf16")
    casts = 2 * (4 + 2) * 96e6 / 1000e9
    assert rows[STOCK]["stages"] == close({"transfer": exposed, "device": casts})
    assert rows[STOCK]["seconds"] == close(exposed + casts)
    assert rows["bf16"]["seconds"] == close(exposed + casts)


def test_low_rank_and_diloco_transfers_do_not_overlap_compute(run):
    options = (
        *NODES,
        "--inside-bandwidth",
        "1e15",
        "--pipelines",
        "low_rank,chain(diloco(10), bucketize(), average())",
    )
    short, long = (run(*options, "--compute", compute)[0] for compute in ("1ms", "10s"))
    assert long["low_rank"]["stages"]["transfer"] == short["low_rank"]["stages"]["transfer"] > 0
    assert long["chain(diloco(10), bucketize(), average())"]["stages"]["transfer"] == close(0.384 / 10)


@pytest.mark.parametrize("inside", [10e9, 1e9])
def test_the_slower_link_hides_all_but_a_fifth_of_the_faster_one(run, inside):
    rows, _ = run(*NODES, "--inside-bandwidth", f"{inside / 1e9:g}GB/s", "--pipelines", "int8")
    faster, slower = sorted([0.75 * (4 * 96e6 + INT8_BYTES) / inside, INT8_BYTES / 1e9])
    assert rows["int8"]["stages"]["transfer"] == close(slower + faster / 5)


def test_a_node_has_nvlink_by_default(run):
    rows, _ = run("--ranks-per-node", 8, "--pipelines", "dense")
    assert rows[STOCK]["stages"]["transfer"] == close(2 * 7 / 8 * 192e6 / 230e9)


def test_without_ranks_per_node_plan_assumes_and_reports_one_link_per_gpu(run):
    rows, output = run("--bandwidth", "1GB/s", "--pipelines", "dense")
    assert rows[STOCK]["stages"]["transfer"] == close(2 * 7 / 8 * 0.192)
    assert "a node with a link of its own" in output


def test_the_slowest_pair_of_a_measured_link_sets_the_transfer_time(run, tmp_path):
    rates = [[1e11 if a // 4 == b // 4 else 2e9 for b in range(8)] for a in range(8)]
    rates[6][1] = 1e9
    pc.Link(rates).save(tmp_path / "link.json")
    rows, _ = run("--ranks-per-node", 4, "--link", tmp_path / "link.json", "--pipelines", "dense")
    assert rows[STOCK]["stages"]["transfer"] == close(0.192)


def test_measured_codec_speeds_replace_the_memory_bandwidth(run, tmp_path):
    (tmp_path / "speeds.json").write_text('{"bf16": [1e9, 2e9]}')
    rows, _ = run(*NODES, "--codec-speed", tmp_path / "speeds.json", "--pipelines", "bf16")
    assert rows["bf16"]["stages"]["device"] == close(0.096 + 0.048)


def test_transfer_time_on_more_than_two_nodes_follows_the_ring_formula(run):
    rows, _ = run(*NODES, "--world", 16, "--pipelines", "dense")
    assert rows[STOCK]["stages"]["transfer"] == close(2 * 15 / 16 * 0.192)


def test_on_fast_links_the_host_takes_a_fixed_time_for_each_collective_and_leaf(run):
    rows, _ = run(*NODES, "--params", "900k", "--bandwidth", "1e15", "--pipelines", "sqrt8")
    # The only leaf takes two collectives in each level. The consistency check has three rounds of 0.1 ms.
    stages = rows["sqrt8"]["stages"]  # the host works during the transfer too
    assert stages["host"] + stages["transfer"] == close(4 * 270e-6 + 30e-6 + 3e-4)


def test_with_bfloat16_parameters_the_baseline_is_plain_ddp(run):
    rows, output = run(*NODES, "--param-dtype", "bfloat16", "--compute", "1s", "--pipelines", "dense")
    assert rows[STOCK]["stages"] == close({"transfer": 0.192 / 3, "device": 0})
    assert rows["dense"]["bytes"] == close(2 * 7 / 8 * 192e6)
    assert "Use plain DDP" in output


def test_fsdp_prediction_counts_two_all_gathers_and_compresses_only_inter_node_gradients(run):
    rows, _ = run(*FSDP)
    ring = 7 / 8 * 0.192
    expected = {STOCK: 3 * ring, "dense": 3 * ring, "bf16": 3 * ring, "sqrt8": 2 * ring + INT8_BYTES / 2 / 1e9}
    expected["sqrt5"] = 2 * ring + 96e6 * 5.5 / 8 / 2 / 1e9
    assert {name: row["stages"]["transfer"] for name, row in rows.items()} == close(expected)
    assert rows["sqrt8"]["bytes"] == close(2 * 7 / 8 * 192e6 + 3 / 4 * 384e6 + INT8_BYTES / 8)


@pytest.mark.parametrize("nodes", [(), ("--ranks-per-node", 8, "--inside-bandwidth", "1GB/s")])
def test_fsdp_without_a_node_hierarchy_compresses_gradients_between_all_ranks(run, nodes):
    rows, _ = run("--wrapper", "fsdp", "--bandwidth", "1GB/s", *nodes)
    assert rows["sqrt8"]["stages"]["transfer"] == close(7 / 8 * (2 * 0.192 + INT8_BYTES / 1e9))


def test_under_fsdp_forward_and_backward_each_hide_only_their_own_transfer(run):
    rows, _ = run(*FSDP, "--compute", "450ms")
    forward, backward = 0.168 - 2 / 3 * 0.150, (0.168 + INT8_BYTES / 2 / 1e9) / 3
    assert rows["sqrt8"]["stages"]["transfer"] == close(forward + backward)


def test_the_weights_option_applies_to_every_pipeline_except_the_baseline(run):
    rows, output = run(*FSDP, "--weights", "int8", "--compute", "1us", "--pipelines", "sqrt8")
    assert rows[STOCK]["seconds"] == close(3 * 0.168)
    assert rows["sqrt8"]["stages"]["transfer"] == close((2 * 7 / 8 + 1 / 2) * INT8_BYTES / 1e9)
    assert rows["dense"]["loses"] == "nothing; weights as int8()"
    assert "\n  handle = pc.attach('sqrt8', model, optimizer, weights=pc.codecs.int8())" in output
    assert "compare the loss" in output


@pytest.mark.parametrize("wrapper", ["ddp", "hsdp"])
def test_only_the_last_micro_batch_overlaps_the_gradient_transfer(run, wrapper):
    rows, output = run(
        *NODES, "--wrapper", wrapper, "--compute", "900ms", "--micro-batches", 10, "--pipelines", "dense"
    )
    assert rows[STOCK]["stages"]["transfer"] == close(0.192 - 2 / 3 * 0.060)
    assert "only in the last of 10 backward passes" in output


def test_fsdp_gathers_for_every_micro_batch_and_reduces_once(run):
    rows, _ = run(*FSDP, "--compute", "270ms", "--micro-batches", 3)
    assert rows[STOCK]["bytes"] == close(7 * 168e6)
    assert rows[STOCK]["seconds"] == close(7 * 0.168 - 2 / 3 * 0.270)


def test_frozen_parameters_send_no_gradient_and_shorten_backward(run):
    rows, _ = run(*NODES, "--frozen-params", "96M", "--compute", "200ms", "--pipelines", "dense")
    assert rows[STOCK]["stages"]["transfer"] == close(0.192 - 2 / 3 * 0.120)  # backward has 3 of 5 products


def test_lora_under_fsdp_gains_from_compressed_weights_alone(run):
    lora = (*FSDP, "--params", "1M", "--frozen-params", "95M", "--compute", "100ms")
    rows, output = run(*lora)
    assert rows[STOCK]["bytes"] == 7 / 8 * (2 * 192e6 + 2e6)
    assert "sharded over 8 GPUs:\nUse the stock setting" in output
    assert "only with --weights sqrt8" in output
    rows, output = run(*lora, "--weights", "sqrt8")
    assert rows["dense"]["bytes"] == close(7 / 8 * (2 * INT8_BYTES + 2e6))
    assert "\n  handle = pc.attach('dense', model, optimizer, weights=pc.codecs.sqrt8())" in output
    assert "Do not compress the weights in preference or RL training" in output


def test_plan_recommends_sqrt8_by_default_and_states_its_convergence_assumption(run):
    rows, output = run(*NODES, "--params", "900k", "--bandwidth", "10MB/s", "--compute", "300ms")
    assert rows["int8"]["bytes"] == rows["sqrt8"]["bytes"]
    assert "\n  handle = pc.attach('sqrt8', model, optimizer)" in output
    assert "It is assumed to need no extra steps" in output


@pytest.mark.parametrize("weights", ["sqrt8", "int8"])
def test_a_weight_codec_less_precise_than_sqrt8_gets_a_warning(run, weights):
    _, output = run(*NODES, "--compute", "10ms", "--wrapper", "fsdp", "--weights", weights)
    assert ("Prefer --weights sqrt8" in output) == (weights == "int8")


def test_under_hsdp_only_a_reducer_that_runs_per_fsdp_unit_overlaps_backward(run):
    gathered = 'chain(bucketize(), compress("sqrt8"), all_gather_avg())'
    rows, _ = run(*NODES, "--wrapper", "hsdp", "--compute", "1s", "--pipelines", f"sqrt8,{gathered}")
    assert rows["sqrt8"]["stages"]["transfer"] == close(INT8_BYTES / 1e9 / 3)
    assert rows[gathered]["stages"]["transfer"] == close(INT8_BYTES / 1e9)


def test_under_hsdp_a_rank_sends_its_shard_in_bfloat16(run):
    rows, _ = run(*NODES, "--wrapper", "hsdp", "--pipelines", "dense,int8")
    assert {name: row["bytes"] for name, row in rows.items()} == close(
        {STOCK: 48e6, "dense": 48e6, "int8": INT8_BYTES / 4}
    )
    assert rows[STOCK]["seconds"] == close(0.192)


@pytest.mark.parametrize(
    ("options", "copies"),
    [
        (NODES, {"dense": 0, "int8": 1 / 4, DILOCO: 2 / 4}),
        (("--ranks-per-node", 8), {"int8": 1, DILOCO: 2}),
        ((*NODES, "--wrapper", "hsdp"), {"int8": 1 / 4, DILOCO: 2 / 4}),
        ((*NODES, "--param-dtype", "bfloat16"), {"sqrt8": 0, "int8": 1 / 4}),
        (FSDP, {"sqrt8": 0, "int8": 1 / 4}),
        ((*FSDP, "--ranks-per-node", 8), {"int8": 1}),
    ],
    ids=["nodes", "one node", "hsdp", "bfloat16", "fsdp", "fsdp on one node"],
)
def test_predicted_state_size_covers_only_the_ranks_share_of_the_gradient(run, options, copies):
    rows, _ = run(*options, "--pipelines", ",".join(copies))
    assert {name: rows[name]["state_bytes"] / 384e6 for name in copies} == close(copies)
    assert (rows[STOCK]["state_bytes"], rows[STOCK]["peak_bytes"]) == (0, 0)


def test_int8_peak_memory_on_one_node_includes_payloads_but_no_second_residual(run):
    rows, _ = run("--ranks-per-node", 8, "--pipelines", "int8,topk")
    buckets = 256 * 2**20
    assert rows["int8"]["peak_bytes"] == close(96e6 * 260 / 256 + buckets)
    assert rows["topk"]["peak_bytes"] == close(384e6 + buckets)


def test_int8_peak_memory_on_one_node_includes_a_residual_copy_for_bfloat16_gradients(run):
    rows, _ = run("--ranks-per-node", 8, "--param-dtype", "bfloat16", "--pipelines", "int8")
    assert rows["int8"]["peak_bytes"] == close(384e6 + 256 * 2**20)


def test_every_rank_keeps_the_whole_residual_of_low_rank(run):
    rows, _ = run(*NODES, "--pipelines", "low_rank")
    assert rows["low_rank"]["state_bytes"] == close(384e6)


@pytest.mark.parametrize(("wrapper", "code"), [("ddp", "bf16_compress_hook"), ("hsdp", "reduce_dtype=torch.bfloat16")])
def test_stock_pytorch_is_recommended_when_the_speedup_is_small(run, wrapper, code):
    _, output = run(*NODES, "--wrapper", wrapper, "--compute", "1s", "--pipelines", "int8")  # 1,034 ms against 1,065
    assert re.search(rf"^Use the stock setting:.*\nIt needs.*(\n  .*)+{code}", output, re.MULTILINE)


def test_advice_for_a_clear_speedup_gives_the_attach_call_and_its_memory(run):
    _, output = run(*NODES, "--compute", "300ms", "--pipelines", f"int8,low_rank,{DILOCO}")  # 335 ms against 365
    # 1536 MB for the model and AdamW, two residuals of 96 MB, and two buckets of 128 MiB.
    assert "Use int8: 335 ms per step, 0.92 of the stock setting's 365 ms" in output
    assert "It needs 2 GB per GPU" in output
    assert "\n  handle = pc.attach('int8', model, optimizer)" in output


def test_all_ranks_are_simulated_for_an_asymmetric_reducer(run):
    rows, _ = run("--params", "1000", "--pipelines", "gather_avg()")
    assert rows["gather_avg()"]["bytes"] == 4000
    assert "assumes no overlap" in rows["gather_avg()"]["warnings"][-1]


def test_plan_warns_if_latency_dominates_or_a_pipeline_sends_more_than_a_dense_ring(run):
    wide = 'chain(bucketize(), compress("bf16"), all_gather_avg())'
    rows, _ = run("--params", "1000", "--latency", "50ms", "--pipelines", f"dense,{wide}")
    assert rows["dense"]["warnings"] == [
        "latency decides the transfer time (100% of it): reduce the number of communication rounds, not the bytes"
    ]
    assert rows[wide]["warnings"][0].startswith("sends 2 times the bytes of a dense ring")


def test_the_chart_includes_the_stock_pytorch_baseline(run, tmp_path):
    run(*NODES, "--pipelines", "dense", "--plot", tmp_path / "chart.svg")
    assert STOCK in (tmp_path / "chart.svg").read_text()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--wrapper", "zero"), '--wrapper: expected "ddp", "fsdp" or "hsdp"'),
        (("--wrapper", "fsdp", "--backend", "gloo"), "add --backend nccl"),
        (("--wrapper", "fsdp", "--world", 1), "at least 2 shards"),
        ((*FSDP, "--pipelines", "recipes.diloco()"), "diloco(): cannot run under --wrapper fsdp"),
        ((*FSDP, "--pipelines", "hierarchical"), "models only one reducer"),
        ((*FSDP, "--weights", "int9"), "--weights: "),
        ((*FSDP, "--weights", "int8(stochastic=True)"), "is random"),
        (("--weights", "int8"), "--weights is modeled only with"),
        (("--param-dtype", "float16"), '--param-dtype: expected "float32" or "bfloat16"'),
        (("--param-dtype", "bfloat16", "--backend", "gloo"), "add --backend nccl"),
        (("--wrapper", "hsdp"), "expected at least two nodes"),
        (("--wrapper", "hsdp", "--ranks-per-node", 8), "expected at least two nodes"),
        (("--wrapper", "hsdp", "--backend", "gloo"), "add --backend nccl"),
        (("--wrapper", "hsdp", *NODES, "--pipelines", "hierarchical"), "expected a pipeline without mesh dims"),
        (("--backend", "mpi"), '--backend: expected "gloo" or "nccl"'),
        (("--memory-bandwidth", "fast"), "--memory-bandwidth: expected"),
        (("--ranks-per-node", 3), "--world must be a multiple of --ranks-per-node"),
        (("--ranks-per-node", 16), "got 8 ranks and 16 per node"),
        (("--ranks-per-node", 0), "--ranks-per-node"),
        (("--micro-batches", 0), "--micro-batches"),
        (("--frozen-params", "many"), "--frozen-params: expected"),
        (("--world", 0), "plan(world)"),
    ],
)
def test_invalid_options_exit_with_a_usage_error(options, message):
    result = invoke(plan, *JOB, *options)
    assert result.exit_code == 2
    assert message in result.output


def test_hsdp_peak_memory_includes_pending_results(run):
    mapped = "chain(bucketize(), average(), scale(2.0))"
    rows, _ = run(*NODES, "--wrapper", "hsdp", "--param-dtype", "bfloat16", "--pipelines", f"sqrt8,{mapped}")
    assert rows["sqrt8"]["peak_bytes"] == close((384e6 + INT8_BYTES) / 4)  # float32 buffers, and the packets
    assert rows[mapped]["peak_bytes"] == close(2 * 192e6 / 4)
