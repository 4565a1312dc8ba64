"""Tests that `plan` counts the same bytes, messages and rounds as `simulate`, and that its times match formulas."""

from __future__ import annotations

import itertools
import json
import math

import pytest
import torch
from typer.testing import CliRunner

import ptcollect as pc
from ptcollect.commands.arguments import read_pipeline
from ptcollect.commands.candidates import as_code, cycle_of
from ptcollect.commands.steps_to_loss import steps_to_loss
from ptcollect.engine.simulation import shapes
from ptcollect.foundation.sizes import parse_count
from ptcollect.parsing import SHORT_NAMES
from tests.support import tables

MILLI = pc.Link("1gbit", latency="1ms")
EF, BUCKETS, RING = pc.error_feedback(), pc.bucketize(), pc.ring_reduce()
STAGES = (  # lossy and stateful pipelines, which tables.PIPELINES does not cover
    pc.chain(EF, BUCKETS, pc.compress("int8"), RING),
    pc.chain(EF, pc.bucketize(64), pc.compress("topk"), pc.all_gather_avg()),
    pc.chain(EF, pc.compress("sign"), pc.all_to_all_avg()),
    pc.chain(EF, pc.low_rank(1), BUCKETS, pc.compress("int4"), RING),
    pc.chain(pc.skip_nonfinite(), EF, pc.low_rank(2), pc.all_to_all_avg()),
    pc.chain(pc.clip_by_global_norm(1.0), BUCKETS, pc.compress(pc.codecs.ternary()), RING, pc.scale(2.0)),
    pc.partition({"*w": pc.chain(EF, pc.compress("randk"), pc.all_gather_avg()), "*": pc.all_reduce()}),
    pc.piecewise({0: RING, 5: pc.chain(EF, pc.compress("fp8"), RING)}),
)
TREES = ("mixed", "strided", "complex", "integers", "narrow", "empties", "bare_scalar", "all_missing")
ROTATING = (RING, pc.all_reduce(), pc.all_to_all_avg(), pc.all_gather_avg(), *STAGES[:4])


def counts(run):
    return run.bytes, run.messages, run.rounds, run.agreement_bytes


def make_tree(numbers: int) -> dict[str, torch.Tensor]:
    """Return a dict of two small matrices, and three vectors with about `numbers` elements in total."""
    return {
        "a.w": torch.ones(24, 16),
        "b.w": torch.ones(8, 32),
        **{f"v{i}": torch.ones(numbers // 3 + i) for i in range(3)},
    }


# Counts -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("row", tables.PIPELINES, ids=lambda row: row.id)
def test_traffic_counts_match_simulate_for_every_pipeline_and_tree(row):
    for n in (max(3, row.ranks),) if row.mesh is None else (4,):
        world = row.mesh(n) if row.mesh else n
        for name in TREES[tables.PIPELINES.index(row) % 4 :: 4]:
            trees = tables.trees(name, n)
            run = row.simulate(trees)
            assert counts(pc.plan(row.pipeline, trees[0], world=world, link=MILLI, every_rank=True)) == counts(run), (
                name
            )


@pytest.mark.parametrize("pipeline", STAGES, ids=repr)
def test_traffic_counts_match_simulate_for_stateful_stages(pipeline):
    for n, step in ((2, 0), (5, 9)):
        trees = [make_tree(301)] * n
        states = [{**pipeline.init(trees[0]), **({"step": step} if pipeline.stateful else {})}] * n
        run = pc.simulate(pipeline, trees, states)
        for every_rank in (True, None):
            planned = pc.plan(pipeline, trees[0], world=n, link=MILLI, step=step, every_rank=every_rank)
            assert counts(planned) == counts(run)


def test_ring_traffic_counts_match_a_manual_calculation():
    # 10 elements on 4 ranks are chunks of 3, 3, 2, 2; rank r sends all but chunk r+1, then all but chunk r+2.
    cost = pc.plan(RING, {"w": (10,)}, world=4, link=MILLI, check="off")
    assert cost.bytes == [4 * (20 - 3 - 2), 4 * (20 - 2 - 2), 4 * (20 - 2 - 3), 4 * (20 - 3 - 3)]
    assert cost.messages == cost.rounds == [6] * 4
    assert pc.plan(RING, {"w": (2,)}, world=4, link=MILLI).messages == [6] * 4, "no chunk may be empty"


@pytest.mark.parametrize("pipeline", ROTATING, ids=repr)
def test_planning_one_representative_rank_matches_planning_all_ranks(pipeline):
    to_all = any("all_to_all" in repr(stage) or "all_gather" in repr(stage) for stage in pipeline.walk())
    for n, numbers in ((2, 3), (7, 3), (7 if to_all else 11, 499)):
        tree = make_tree(numbers)
        all_ranks, one = (pc.plan(pipeline, tree, world=n, link=MILLI, every_rank=every) for every in (True, False))
        assert counts(one) == counts(all_ranks)
        # The estimate adds one element per message if n does not divide the size, and an empty chunk counts as one.
        # For all-to-all traffic it also assumes that every port is always busy, which not every message order allows.
        assert one.seconds == pytest.approx(all_ranks.seconds, rel=0.1 if numbers > 100 else 0.5)
        assert sum(one.stages.values()) == pytest.approx(one.seconds)
        assert sum(all_ranks.stages.values()) == pytest.approx(all_ranks.seconds)


@pytest.mark.parametrize(
    ("pipeline", "n"),
    [(RING, 4), (pc.all_reduce(), 8), (STAGES[0], 8), (pc.chain(pc.bucketize("20KB"), pc.all_reduce()), 16)],
    ids=repr,
)
def test_for_symmetric_ranks_the_single_rank_estimate_gives_the_exact_time(pipeline, n):
    tree = {f"w{i}": (32, 16 * (i + 1)) for i in range(9)}
    speed = {"int8": (1e8, 2e8), "copy": 1e9, "float32": (1e15, 5e8)}
    for link in (MILLI, pc.Link(1e6, 0.0, 2e-3), pc.Link(1e9, 0.1)):
        arguments = {"world": n, "link": link, "codec_speed": speed}
        times = [pc.plan(pipeline, tree, **arguments, every_rank=every).seconds for every in (True, False)]
        assert times[1] == pytest.approx(times[0], rel=1e-9)


@pytest.mark.parametrize("shape", [{"node": 4, "local": 2}, {"node": 3, "local": 3}, {"node": 2, "local": 5}])
def test_planning_representative_ranks_on_a_mesh_matches_planning_all_ranks(shape):
    link = pc.two_level(pc.Link("10gbit", 1e-5), pc.Link("100mbit", 1e-3), ranks_per_node=shape["local"])
    for pipeline in (
        pc.chain(BUCKETS, pc.shard("local"), pc.ring_reduce(axis="node")),
        pc.chain(EF, pc.bucketize("4KB"), pc.shard("local"), pc.compress("int8"), pc.ring_reduce(axis="node")),
        pc.chain(BUCKETS, pc.shard("node"), pc.all_to_all_avg(axis="local")),
        pc.chain(pc.ring_reduce(axis="local"), pc.ring_reduce(axis="node")),
    ):
        tree = make_tree(4999)
        planned = [pc.plan(pipeline, tree, world=shape, link=link, every_rank=every) for every in (True, False)]
        n = math.prod(shape.values())
        states = [pipeline.init(tree)] * n
        assert counts(planned[0]) == counts(planned[1]) == counts(pc.simulate(pipeline, [tree] * n, states, axes=shape))
        assert planned[1].seconds == pytest.approx(planned[0].seconds, rel=0.15)


# Time ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("every_rank", [True, False])
@pytest.mark.parametrize(("p", "seconds"), [(2, 0.083906), (4, 0.125889), (8, 0.146941), (16, 0.157586)])
def test_a_ring_takes_as_long_as_its_formula_says(p, seconds, every_rank):
    link = pc.Link(1.25e9, latency=1e-5)
    cost = pc.plan(RING, {"w": (100 << 18,)}, world=p, link=link, check="off", every_rank=every_rank)
    # Chunks of 2 or 4 ranks are sent in pieces, which hide the latency of all rounds but the last.
    hidden = (2 * p - 3) * 1e-5 if p <= 4 else 0
    assert cost.seconds == pytest.approx(seconds - hidden, abs=5e-7)
    native = pc.plan(pc.all_reduce(), {"w": (100 << 18,)}, world=p, link=link, check="off", every_rank=every_rank)
    assert native.seconds == pytest.approx(seconds, abs=5e-7)


@pytest.mark.parametrize(
    ("pipeline", "messages", "latencies"),
    [
        (pc.all_gather_avg(), 5, 1),  # each rank sends and receives five messages
        (pc.gather_avg(), 5, 1),  # all into one port
        (pc.broadcast(), 3, 2),  # the root sends three, one after the other; the farthest ranks are two hops away
        (pc.all_to_all_avg(), 2 * 5 / 6, 2),
    ],
    ids=repr,
)
def test_gather_broadcast_and_all_to_all_times_match_a_manual_calculation(pipeline, messages, latencies):
    size, overhead = 6 * 1000, 1e-4
    tree = {"w": (size // 4,)}
    cost = pc.plan(pipeline, tree, world=6, link=pc.Link(1e6, latency=0.5), check="off")
    assert cost.seconds == pytest.approx(messages * size / 1e6 + latencies * 0.5)
    cost = pc.plan(pc.gather_avg(), tree, world=6, link=pc.Link(math.inf, 0.5, overhead), check="off")
    assert cost.seconds == pytest.approx(0.5 + 5 * overhead)


def test_the_consistency_check_time_is_included_and_listed_separately():
    cost = pc.plan(RING, {"w": (4,)}, world=8, link=pc.Link(math.inf, 1.0))
    assert cost.stages == {"agreement": 3.0, "ring_reduce": 14.0}
    assert cost.seconds == 17.0


@pytest.mark.parametrize(("leaves", "turns"), [(1, 1), (42, 1), (43, 2), (84, 2), (85, 3)])
def test_planned_time_respects_the_limit_on_bytes_in_flight(leaves, turns):
    tree = {str(i): (3 << 20,) for i in range(leaves)}  # 42 of these 12 MiB fit 512 MiB
    cost = pc.plan(RING, tree, world=2, link=pc.Link(math.inf, 1.0), check="off")
    assert cost.seconds == 2.0 * turns


def test_encoding_and_decoding_add_to_the_planned_time():
    # Each rank encodes one half, decodes and adds the received half, encodes and decodes its chunk's mean, and
    # decodes the peer's chunk. Each operation handles 500 elements.
    sync = pc.chain(pc.compress("bf16"), RING)
    speed = {"bf16": (1e3, 2e3)}
    cost = pc.plan(sync, {"w": (1000,)}, world=2, link=pc.Link(1e3, 0.0), codec_speed=speed, check="off")
    assert cost.stages == pytest.approx({"encode bf16()": 1.0, "decode bf16()": 0.75, "ring_reduce": 2.0})
    assert cost.seconds == pytest.approx(3.75)
    with pytest.warns(UserWarning, match="codec_speed has no entry for bf16"):
        exact = pc.plan(sync, {"w": (1000,)}, world=2, link=pc.Link(1e3, 0.0), codec_speed={"int8": 1.0}, check="off")
    assert exact.seconds == pytest.approx(2.0)


def test_ranks_of_a_node_share_its_uplink():
    sharded = pc.chain(pc.shard("local"), pc.ring_reduce(axis="node"))
    for shared, between in ((True, 4.0), (False, 2.0)):
        link = pc.two_level(pc.Link(math.inf), pc.Link(1e3), ranks_per_node=2, shared_uplink=shared)
        # 4000 bytes: each of a node's two ranks sends half of its half in each of two rounds.
        for every_rank in (True, False):
            cost = pc.plan(
                sharded, {"w": (1000,)}, world={"node": 2, "local": 2}, link=link, check="off", every_rank=every_rank
            )
            assert cost.seconds == pytest.approx(between * 1.0, rel=0.01)


def test_one_slow_link_limits_the_whole_ring():
    fast = [[1e6] * 4 for _ in range(4)]
    fast[2][3] = 1e3
    ring = pc.plan(RING, {"w": (1000,)}, world=4, link=pc.Link(fast), check="off")
    assert ring.seconds == pytest.approx(6 * 1.0, rel=0.01)  # a chunk of 1000 bytes in each round
    assert pc.plan(pc.gather_avg(), {"w": (1000,)}, world=4, link=pc.Link(fast), check="off").seconds < 0.1


def test_a_timed_simulation_gives_unchanged_results_and_the_planned_time():
    sync = STAGES[0]
    trees = [{"w": torch.randn(1000, generator=torch.Generator().manual_seed(r))} for r in range(5)]
    plain, timed = pc.simulate(sync, trees), pc.simulate(sync, trees, link=MILLI)
    assert all(torch.equal(a["w"], b["w"]) for a, b in zip(plain.trees, timed.trees, strict=True))
    assert counts(plain) == counts(timed)
    assert max(timed.seconds) == pc.plan(sync, trees[0], world=5, link=MILLI).seconds
    assert plain.seconds is plain.timeline is None


def test_the_busiest_rank_of_a_gossip_graph_sets_the_step_time():
    star = pc.gossip_avg(pc.topologies.graph([(4, leaf) for leaf in (0, 1, 2, 3, 5)]))
    for every_rank in (True, False):
        cost = pc.plan(star, {"w": (250,)}, world=6, link=pc.Link(1e3), check="off", every_rank=every_rank)
        assert cost.seconds == sum(cost.stages.values()) == 5.0  # a kilobyte to each of five


def test_a_timed_simulation_detects_a_deadlock():
    @pc.reducer
    async def one_sided(x, comm):
        await comm.exchange(send={}, recv={1 - comm.rank: x.numel()})
        return x

    with pytest.raises(pc.PipelineError, match=r"deadlock.*\n.*rank 0 waits for rank 1"):
        pc.simulate(one_sided(), [torch.ones(2)] * 2, link=MILLI)


# Large worlds -------------------------------------------------------------------------------------------------------


def test_plan_scales_to_4096_ranks_and_a_billion_parameters():
    link = pc.two_level(pc.Link("100gbit", 1e-5), pc.Link("10gbit", 1e-4), ranks_per_node=8)
    hierarchical = pc.chain(BUCKETS, pc.shard("local"), pc.ring_reduce(axis="node"))
    cost = pc.plan(hierarchical, "1B", world={"node": 512, "local": 8}, link=link)
    # Each rank sends 7/8 of the gradient twice within its node, and reduces its eighth in a ring of 512 nodes.
    share = 4e9 * (2 * 7 / 8 + 2 * 511 / 512 / 8)
    assert cost.bytes == pytest.approx([share] * 4096, rel=1e-5)
    assert len(set(cost.messages)) == 1
    # An uplink carries what its eight ranks send between nodes.
    assert cost.seconds - cost.stages["host"] == pytest.approx(4e9 * 2 * 511 / 512 / 1.25e9, rel=0.25)


def test_custom_reducers_can_be_planned_unless_they_read_values():
    @pc.reducer
    async def with_opposite(x, comm):
        peer = (comm.rank + comm.size // 2) % comm.size
        received = await comm.exchange(send={peer: comm.encode(x)}, recv={peer: x.numel()})
        return (x + comm.decode(received[peer])) / 2

    @pc.reducer
    async def looks(x, comm):
        return x if float(x.sum()) > 0 else -x

    @pc.reducer
    async def down_the_line(x, comm):
        if comm.rank:
            received = await comm.exchange(send={}, recv={comm.rank - 1: x.numel()})
            x = comm.decode(received[comm.rank - 1])
        if comm.rank + 1 < comm.size:
            await comm.exchange(send={comm.rank + 1: comm.encode(x)}, recv={})
        return x

    link = pc.Link(4e3, 1.0)
    for every_rank in (True, False):
        cost = pc.plan(with_opposite(), {"w": (1000,)}, world=4, link=link, check="off", every_rank=every_rank)
        assert (cost.seconds, cost.bytes) == (pytest.approx(2.0), [4000] * 4)
    line = pc.plan(down_the_line(), {"w": (1000,)}, world=5, link=link, check="off")
    assert (line.bytes, line.messages) == ([4000] * 4 + [0], [1, 1, 1, 1, 0])
    assert 8.0 <= line.seconds <= 8.0 + 3 * (1.0 + 8 / 4e3)  # four hops, and at most the three rounds of the marks
    with pytest.raises(pc.PipelineError, match=r"looks\(\) reads tensor values, but plan.* meta tensors"):
        pc.plan(looks(), {"w": (10,)}, world=2, link=link)
    with pytest.raises(pc.PipelineError, match=r"down_the_line has .* differs between ranks.*smaller world"):
        pc.plan(down_the_line(), {"w": (10,)}, world=5, link=link, every_rank=False)


# Arguments ------ ---------------------------------------------------------------------------------------------------


def test_plan_accepts_modules_shapes_tensors_and_parameter_counts():
    module = torch.nn.Linear(3, 5)
    forms = (module, {"w": (5, 3), "b": torch.Size([5])}, [torch.zeros(5, 3), torch.zeros(5, device="meta")])
    for params in forms:
        assert sum(pc.plan(RING, params, world=2, link=MILLI).bytes) == 2 * 20 * 4
    for text in ("1K", "999999", "1M", "7.5M", "124M", "1B", "70B"):
        sizes = shapes.build_transformer_shapes(text).values()
        assert sum(math.prod(size) for size in sizes) == parse_count(text, "params")
    with pytest.raises(ValueError, match='such as 124_000_000, "124M" or "1B", got \'12 many\''):
        pc.plan(RING, "12 many", world=2, link=MILLI)
    with pytest.raises(TypeError, match=r"expected tensors or shapes such as \(768, 768\), got str"):
        pc.plan(RING, {"w": "big"}, world=2, link=MILLI)


@pytest.mark.parametrize(
    ("text", "bandwidth"),
    [("1gbit", 1.25e8), ("200mbit", 2.5e7), ("0.5 Gbit/s", 6.25e7), ("100kbps", 12500.0), (7.0, 7.0)],
)
def test_bandwidth_strings_are_parsed_to_bytes_per_second(text, bandwidth):
    assert pc.Link(text).bandwidth == bandwidth


def test_invalid_links_world_sizes_and_codec_speeds_raise_descriptive_errors():
    for wrong in ("fast", "20ms", 0, -1.0, True, None):
        with pytest.raises(ValueError, match=r'bandwidth.*such as "1gbit", got'):
            pc.Link(wrong)
    for wrong in ("1gbit", -1, "later"):
        with pytest.raises(ValueError, match=r'latency.*such as "20ms", got'):
            pc.Link(1.0, wrong)
    with pytest.raises(ValueError, match=r'such as "1gbit", got .100GBps'):
        pc.Link("100GBps")  # bytes, not bits
    with pytest.raises(ValueError, match=r"square matrix, got rows of lengths \[2, 3\]"):
        pc.Link([[1, 1], [1, 1, 1]])
    with pytest.raises(ValueError, match="the matrix is for 2 ranks, but the world size is 3"):
        pc.plan(RING, {"w": (3,)}, world=3, link=pc.Link([[1, 1], [1, 1]]))
    with pytest.raises(ValueError, match="3 is not divisible by ranks_per_node=2"):
        pc.plan(RING, {"w": (3,)}, world=3, link=pc.two_level(MILLI, MILLI, 2))
    with pytest.raises(ValueError, match=r"ranks_per_node.*got 0"):
        pc.two_level(MILLI, MILLI, 0)
    with pytest.raises(ValueError, match="at most 65536 ranks"):
        pc.plan(RING, {"w": (3,)}, world=10**9, link=MILLI)
    with pytest.raises(ValueError, match=r"plan\(world\).*got 0"):
        pc.plan(RING, {"w": (3,)}, world=0, link=MILLI)
    with pytest.raises(ValueError, match="unknown codec 'int88'"):
        pc.plan(RING, {"w": (3,)}, world=2, link=MILLI, codec_speed={"int88": 1.0})
    with pytest.raises(ValueError, match=r"int8.*elements encoded per second"):
        pc.plan(RING, {"w": (3,)}, world=2, link=MILLI, codec_speed={"int8": 0})
    with pytest.raises(ValueError, match="pass link=Link"):
        pc.simulate(RING, [torch.ones(1)] * 2, codec_speed={"int8": 1.0})


def test_links_round_trip_through_json(tmp_path):
    path = tmp_path / "link.json"
    matrix = pc.Link([[1.0, 2.0], [3.0, 4.0]], latency=[[0, "1ms"], ["2ms", 0]])
    for link in (MILLI, matrix, pc.two_level(pc.Link(5.0), MILLI, 2, shared_uplink=False)):
        link.save(path)
        assert pc.Link.load(path) == link
    path.write_text(json.dumps({"bandwidth": 1e6, "latency": 0.1, "measured_by": "somebody"}))
    assert pc.Link.load(path) == pc.Link(1e6, 0.1)
    path.write_text("[1]")
    with pytest.raises(ValueError, match=r'link.json: expected {"bandwidth": bytes per second.*got \[1\]'):
        pc.Link.load(path)


def test_speeds_are_read_from_what_bench_writes(tmp_path):
    path = tmp_path / "speed.json"
    rows = [("int8()", "encode", 4e-6), ("int8()", "decode", 8e-6), ("none", "copy", 4.0)]
    keys = ("codec", "operation", "gigabytes_per_second")
    path.write_text(json.dumps({"codecs": [dict(zip(keys, row, strict=True)) for row in rows]}))
    sync = pc.chain(pc.compress("int8"), RING)
    by_hand = {"int8": (1e3, 2e3), "copy": 1e9}
    cost, same = (pc.plan(sync, {"w": (1024,)}, world=2, link=MILLI, codec_speed=speed) for speed in (path, by_hand))
    assert cost.stages == same.stages
    assert cost.stages["encode int8()"] == pytest.approx(1.024)
    other = pc.chain(pc.compress(pc.codecs.int8(64)), RING)
    assert pc.plan(other, {"w": (1024,)}, world=2, link=MILLI, codec_speed=path).stages["encode int8(64)"] > 1


# The command --------------------------------------------------------------------------------------------------------


def run(*arguments: str):
    import typer

    from ptcollect.commands.plan import plan

    app = typer.Typer()
    app.command()(plan)
    return CliRunner().invoke(app, [str(argument) for argument in arguments], env={"COLUMNS": "200"})


def test_the_command_ranks_pipelines_and_warns_of_latency_and_excess_bytes(tmp_path):
    out = tmp_path / "rows.json"
    options = ("--params", "2M", "--bandwidth", "1gbit", "--json", out)
    mean, diloco = "chain(bucketize(), average())", "chain(diloco(500), bucketize(), average())"
    names = [option for name in ("dense", mean, "int8", "topk", diloco) for option in ("--pipelines", name)]
    done = run(*options, "--world", "8", "--latency", "20ms", *names)
    assert done.exit_code == 0, done.output
    rows = {row["name"]: row for row in json.loads(out.read_text())}
    assert list(rows) == [row["name"] for row in sorted(rows.values(), key=lambda row: row["seconds"])]
    assert rows["dense"]["bytes"] == pytest.approx(2 * 7 / 8 * 8e6, rel=1e-4)
    assert rows["int8"]["loses"] == "int8(): error is fed back"
    assert rows[diloco]["seconds"] == pytest.approx(rows[mean]["seconds"] / 500)
    assert any("latency decides" in warning for warning in rows["dense"]["warnings"])
    # 1 % of the elements with a 4-byte value and a 4-byte index: 0.64 bits each, which saves bytes below 100 ranks.
    assert not any("times the bytes" in warning for warning in rows["topk"]["warnings"])
    wide = 'chain(compress("bf16"), all_gather_avg())'
    options = ("--params", "8000", *options[2:])  # without buckets, every leaf is simulated by itself
    done = run(*options, "--world", "8", "--latency", "0s", "--pipelines", wide, "--pipelines", "dense")
    rows = {row["name"]: row for row in json.loads(out.read_text())}
    assert rows[wide]["warnings"] == [
        "sends 2 times the bytes of a dense ring; an all-gather of 16 bits per element saves traffic only below 4 ranks"
    ]
    assert rows["dense"]["warnings"] == []
    assert "Ratio to" in done.output


def test_the_command_loads_a_link_file_and_plots_a_chart(tmp_path):
    link, picture = tmp_path / "link.json", tmp_path / "plot.svg"
    pc.Link("100mbit", "5ms").save(link)
    done = run(
        *("--params", "2M", "--world", "8", "--ranks-per-node", "2", "--link", link, "--plot", picture),
        *("--pipelines", "dense", "--pipelines", "hierarchical"),
    )
    assert done.exit_code == 0, done.output
    assert "hierarchical" in picture.read_text()
    rates = [[None if i == j else 1e7 for j in range(4)] for i in range(4)]
    pc.Link(rates, "5ms").save(link)
    for options, code in ((("--plot", picture), 2), ((), 0)):
        done = run("--params", "2M", "--world", "4", "--link", link, "--pipelines", "dense", *options)
        assert done.exit_code == code, done.output
    assert "--plot" in run("--params", "2M", "--world", "4", "--link", link, "--plot", picture).output


def test_gossip_traffic_is_averaged_over_the_period_of_its_topology(tmp_path):
    file = tmp_path / "rows.json"
    sync = pc.gossip_avg(pc.topologies.base_k(3))
    for pipeline in (sync, pc.chain(pc.local_sgd(2), sync)):
        run("--params", "1000", "--world", "6", "--pipelines", repr(pipeline), "--json", file)
        trees, states, sent = [torch.zeros(1000)] * 6, None, []
        for _ in range(12):
            step = pc.simulate(pipeline, trees, states)
            states = step.states
            sent.append(max(step.bytes))
        assert len({*sent} - {0}) > 1
        assert json.loads(file.read_text())[0]["bytes"] == sum(sent) / 12


def test_stage_times_in_the_json_add_up_to_the_time_per_step(tmp_path):
    file = tmp_path / "rows.json"
    run("--params", "2M", "--world", "4", "--pipelines", "recipes.diloco()", "--pipelines", "int8", "--json", file)
    for row in json.loads(file.read_text()):
        assert sum(row["stages"].values()) == pytest.approx(row["seconds"], rel=0.05)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--params", "2X"), "expected a positive number of parameters"),
        (("--params", "2M", "--pipelines", "foo(3)"), "'foo' is not a public name"),
        (("--params", "2M", "--pipelines", "bucketize()"), "expected a pipeline, got"),
        (("--params", "2M", "--pipelines", "hierarchical"), "ranks-per-node"),
        (("--params", "2M", "--latency", "soon"), "20ms"),
    ],
)
def test_the_command_reports_invalid_options(arguments, message):
    done = run(*arguments, "--world", "4")
    assert done.exit_code == 2
    assert message in " ".join(done.output.replace("│", " ").split())


@pytest.mark.parametrize(
    ("bandwidth", "latency", "compute", "advice"),
    [
        ("20mbit", "40ms", "50ms", "To train from scratch, use recipes"),
        ("10gbit", "50us", "50ms", "Use plain DDP"),
        ("1mbit", "200ms", "50ms", "Use one node"),
        ("20mbit", "20ms", "soon", "expected seconds, or text such as"),
    ],
)
def test_the_commands_recommendation_depends_on_the_link_speed(bandwidth, latency, compute, advice):
    link = ("--bandwidth", bandwidth, "--latency", latency)
    done = run("--params", "1M", "--world", "4", *link, "--compute", compute)
    assert advice in " ".join(done.output.replace("│", " ").split())


def test_steps_to_loss_is_none_for_unmeasured_pipelines():
    codec = pc.codecs.topk(1 / 16, chunk=4096, values="int2")
    rounds = pc.diloco(10, outer=pc.sgd(1.0))
    sparse = pc.chain(rounds, pc.error_feedback(), pc.bucketize(), pc.compress(codec), pc.all_gather_avg())
    assert steps_to_loss(sparse, 10, 4) == pytest.approx(655 / 400, rel=0.01)  # benchmarks/results/time_to_loss.md
    assert steps_to_loss(sparse, 1, 4) is None
    assert steps_to_loss(read_pipeline("topk"), 1, 4) is None


def test_the_table_shows_the_time_for_a_thousand_steps(tmp_path):
    file = tmp_path / "rows.json"
    link = ("--bandwidth", "8mbit", "--latency", "0s")
    done = run("--params", "1M", "--world", "4", *link, "--compute", "1s", "--pipelines", "dense", "--json", file)
    seconds = next(row["seconds"] for row in json.loads(file.read_text()) if row["name"] == "dense")
    assert seconds == pytest.approx(2 * 3 / 4 * 4, rel=0.01)  # 4 MB at a megabyte a second, three quarters twice
    assert f"{1000 * (1 + seconds) / 60:.3g} min" in done.output


def test_plain_ddp_can_be_recommended_even_if_it_was_not_among_the_pipelines():
    done = run(
        "--params", "1M", "--world", "4", "--bandwidth", "10gbit", "--compute", "200ms", "--pipelines", "topk,int8"
    )
    assert "Use plain DDP" in done.output


def test_a_measured_link_matrix_works_with_ranks_per_node(tmp_path):
    matrix = [[None if i == j else 1e8 if i // 2 == j // 2 else 1e7 for j in range(4)] for i in range(4)]
    path = tmp_path / "link.json"
    path.write_text(json.dumps({"bandwidth": matrix, "latency": 0.001}))
    options = ("--params", "1M", "--world", "4", "--link", path, "--ranks-per-node", "2", "--pipelines", "hierarchical")
    done = run(*options)
    assert done.exit_code == 0, done.output
    assert "nan" not in done.output


def test_preset_names_and_code_strings_parse_to_pipelines():
    for name in SHORT_NAMES:
        assert read_pipeline(name).communicates
    for code, every, steps in (
        ("dense", 1, [0]),
        ("chain(streaming_diloco(100, fragments=4), ring_reduce())", 100, [24, 49, 74, 99]),
        ("chain(post_local_sgd(50, every=4), ring_reduce())", 4, [1]),  # 53, 57, ...
    ):
        pipeline = read_pipeline(code)
        assert [step % every for step in cycle_of(pipeline, 2) if not pipeline.quiet(step)] == steps
    pipeline = pc.chain(pc.compress(pc.codecs.topk(0.02)), pc.gossip_avg(pc.topologies.base_k(2)))
    assert eval(as_code(pipeline), {"pc": pc}) == pipeline


def test_a_huge_round_is_refused_but_its_steps_can_be_planned_and_simulated():
    sync, options = pc.chain(pc.diloco(10**9), RING), {"world": 2, "link": MILLI}
    with pytest.raises(ValueError, match="has 1,000,000,000 steps, and at most 1,000,000"):
        pc.plan(sync, {"w": (4,)}, **options)
    assert pc.plan(sync, {"w": (4,)}, step=10**9 - 1, **options).bytes == [16, 16]
    with pytest.raises(ValueError, match=r"streaming_diloco\(fragments=...\): expected at most 4096"):
        pc.streaming_diloco(10**9, fragments=10**8)
    sync = pc.chain(pc.streaming_diloco(10**9, fragments=4096), RING)
    assert pc.simulate(sync, [torch.ones(2)] * 2).bytes == [0, 0]


@pytest.mark.parametrize("dense", [0, 3])
def test_fragments_are_sent_at_even_intervals(dense):
    for fragments, every in itertools.combinations_with_replacement(range(1, 13), 2):
        schedule = pc.Schedule(every, fragments, dense=dense)
        by_step = {every - 1 - fragment * every // fragments: fragment for fragment in range(fragments)}
        expected = [0] * dense + [by_step.get(step) for step in range(every)] * 2
        assert [schedule.find_sent_fragment(step) for step in range(len(expected))] == expected
