"""Test the correctness and the inter-node traffic of `average`, for several node layouts on gloo and NCCL."""

import pytest
import torch

import ptcollect as pc
from ptcollect.stages.comm import chunk as pieces
from tests.support import oracle, tables
from tests.support.codec_table import CODECS, Books, gradients, run, same_data
from tests.support.gathering import at_rank_0
from tests.support.nodes import connect_nodes
from tests.support.ranks import in_turn, on_ranks

LAYOUTS = ((0, 0), (0, 0, 0), (0, 0, 1, 1), (0, 1, 2, 0, 1, 2), (0, 0, 0, 1, 1), (0, 1, 0), (0, 1, 2))
SETTINGS = [{"nodes": nodes, "backend": backend} for nodes in LAYOUTS for backend in ("gloo", "nccl")]
every_setting = pytest.mark.parametrize("setting", SETTINGS, ids=str)


def draw(shape, n, seed=0):
    return list(torch.randn(n, *shape, generator=torch.Generator().manual_seed(seed)))


def measure_error(result, inputs):
    mean = torch.stack(inputs).double().mean(0)
    return float((result - mean).norm() / mean.norm())


@every_setting
@pytest.mark.parametrize("codec", [None, torch.bfloat16, torch.float16], ids=str)
def test_average_matches_the_float64_mean(setting, codec):
    n = len(setting["nodes"])
    compress = pc.chain() if codec is None else pc.compress("bf16" if codec == torch.bfloat16 else "fp16")
    pipeline = pc.chain(pc.bucketize(64), compress, pc.average())
    for name in ("mixed", "strided", "complex", "integers", "narrow", "numel_1"):
        trees = tables.trees(name, n)
        results = pc.simulate(pipeline, trees, **setting).trees
        expected = oracle.expected([oracle.mean(codec, tables.hops)], trees, float_means=True)[0]
        assert all(oracle.same_bits(each, results[0]) for each in results), name
        for leaf, before, right in zip(oracle.leaves(results[0]), oracle.leaves(trees[0]), expected, strict=True):
            if leaf is not None:
                assert not oracle.complaint(leaf, right), name
                assert (leaf.dtype, oracle.strides(leaf)) == (
                    oracle.mean_dtype(before.dtype),
                    oracle.strides(before),
                ), name


@pytest.mark.parametrize("codec", CODECS, ids=repr)
def test_error_feedback_conserves_gradients(codec):
    for turn in range(CODECS.index(codec), len(SETTINGS) + len(CODECS), 9):
        setting = SETTINGS[turn % len(SETTINGS)]
        n, thin = len(setting["nodes"]), 2 * (turn % 4 == 0)
        low_rank = pc.low_rank(thin) if thin else pc.chain()
        pipeline = pc.chain(pc.error_feedback(), low_rank, pc.bucketize(200), pc.compress(codec), pc.average())
        states, books = run(pipeline, n, 2, Books(n, thin), **setting)
        books.check(states, gradients(0, 0))


@pytest.mark.parametrize("codec", [each for each in CODECS if not each.draws], ids=repr)
@pytest.mark.parametrize("numel", [5, 3001, 70_001])
def test_gloo_and_nccl_are_bitwise_identical_on_one_node(codec, numel):
    pipeline, inputs = pc.chain(pc.error_feedback(), pc.compress(codec), pc.average()), draw((numel,), 3)
    host, device = (pc.simulate(pipeline, inputs, backend=backend) for backend in ("gloo", "nccl"))
    assert same_data([host.trees, host.states, host.bytes], [device.trees, device.states, device.bytes])


@pytest.mark.parametrize(("text", "reducer"), [("bf16", "ring"), ("int8", "ring"), ("topk", "all_to_all")])
def test_two_cpu_ranks_use_a_ring_for_quantizers_and_all_to_all_for_topk(text, reducer):
    named = pc.ring_reduce() if reducer == "ring" else pc.all_to_all_avg()
    inputs = draw((5000,), 2)
    ours, theirs = (pc.simulate(pc.chain(pc.compress(text), each), inputs) for each in (pc.average(), named))
    assert same_data([ours.trees, ours.bytes], [theirs.trees, theirs.bytes])


@pytest.mark.parametrize("setting", [{"backend": "nccl"}, {"nodes": 8}, {"nodes": 8, "backend": "nccl"}], ids=str)
def test_the_error_of_int8_does_not_grow_with_the_ranks(setting):
    inputs = draw((96 * 512,), 96)
    assert measure_error(pc.simulate(pc.parse("int8"), inputs, check="off", **setting).trees[0], inputs) < 0.012


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
def test_the_sum_within_a_node_is_not_compressed(backend):
    """Check that bf16 compression is applied only after the reduction within each node.

    Each node's mean is representable in bfloat16 but no input is, so compressing earlier would change the result.
    """
    inputs = [torch.full((8,), value) for value in (1025.0, -1023.0, 2053.0, -2043.0)]
    pipeline = pc.chain(pc.error_feedback(), pc.compress("bf16"), pc.average())
    assert pc.simulate(pipeline, inputs, nodes=2, backend=backend).trees[0].unique().item() == (1 + 5) / 2


@pytest.mark.parametrize("nodes", [(0,) * 4 + (1,) * 4 + (2,) * 4, (0, 1, 2) * 4, (0,) * 5 + (1,) * 4 + (2,) * 3])
@pytest.mark.parametrize("text", ["int8", "int4", "sign", "fp4", "rotated", "topk"])
def test_inter_node_bytes_match_one_compressed_all_reduce_per_node(nodes, text):
    numel, link = 3_000_000, pc.Link("1gbit")
    cost = pc.plan(pc.parse(text), {"w": (numel,)}, world=12, link=link, nodes=nodes, backend="nccl", every_rank=True)
    leaving = [each.size for each in cost.timeline.messages if nodes[each.source] == 0 != nodes[each.destination]]
    assert sum(leaving) == pytest.approx(2 * (2 / 3) * pc.codecs.by_name(text).wire_bytes(numel), rel=0.065)
    assert cost.rounds == [4 if len({nodes.count(each) for each in nodes}) == 1 else 6] * 12


def test_a_small_node_does_not_inflate_the_traffic_of_larger_nodes():
    numel, nodes = 3_000_000, [0] * 8 + [1]
    cost = pc.plan(pc.parse("int8"), {"w": (numel,)}, world=9, link=pc.Link("1gbit"), nodes=nodes, every_rank=True)
    assert max(cost.bytes) < 2.5 * 4 * numel  # an all-reduce within the node, and the packets


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
@pytest.mark.parametrize("nodes", [(0, 0, 0, 1, 1, 1), (0, 0, 0, 1, 1)], ids=str)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_16_bit_weights_are_rounded_once(backend, nodes, dtype):
    pipeline, n = pc.recipes.local_sgd(1), len(nodes)
    inputs = [each.to(dtype) for each in draw((3000,), n)]
    equal = pc.simulate(pipeline, [inputs[0]] * n, nodes=nodes, backend=backend)
    assert torch.equal(equal.trees[0], inputs[0])
    result = pc.simulate(pipeline, inputs, nodes=nodes, backend=backend).trees[0]
    assert (result != torch.stack(inputs).double().mean(0).to(dtype)).sum() <= 3  # ties, after float32's rounding


@every_setting
@pytest.mark.parametrize("text", ["dense", "fp16", "int8", "sign", "topk"])
def test_inf_on_one_rank_reaches_all_ranks_and_leaves_the_residuals_unchanged(setting, text):
    pipeline, inputs = pc.parse(text), draw((700,), len(setting["nodes"]))
    before = pc.simulate(pipeline, inputs, **setting).states
    inputs[2 % len(inputs)][-1] = torch.inf
    after = pc.simulate(pipeline, inputs, before, **setting)
    assert not any(tree[-1].isfinite() for tree in after.trees)
    for old, new in zip(before, after.states, strict=True):
        assert same_data(old.get("error_feedback"), new.get("error_feedback"))


@every_setting
@pytest.mark.parametrize(
    ("text", "dtype"), [("dense", torch.float32), ("dense", torch.float16), ("fp16", torch.float32)]
)
def test_a_representable_mean_does_not_overflow(setting, text, dtype):
    largest = torch.finfo(torch.float16 if text == "fp16" else dtype).max
    inputs = [torch.tensor([largest, -largest], dtype=dtype)] * len(setting["nodes"])
    torch.testing.assert_close(pc.simulate(pc.parse(text), inputs, **setting).trees[0], inputs[0], rtol=2e-3, atol=0)


@pytest.mark.parametrize("n", [2, 3, 6, 24])
@pytest.mark.parametrize("scale", [None, 2.0**16])
def test_fp16_underflows_no_more_than_the_fp16_hook_of_torch(n, scale):
    x = torch.logspace(-9, -3, 2000)
    by_torch = x.half().div_(n) != 0
    result = pc.simulate(pc.parse("fp16"), [x] * n, loss_scale=scale, backend="nccl").trees[0]
    assert not by_torch.all()
    assert result[by_torch].all()


def test_fp16_all_reduce_overflow_stays_non_finite_so_the_grad_scaler_can_detect_it():
    inputs = [torch.tensor([3e5]), torch.tensor([1.0])]
    assert not pc.simulate(pc.parse("fp16"), inputs, loss_scale=1024.0, backend="nccl").trees[0].isfinite()


def test_bfloat16_weights_are_summed_in_float32():
    weights = [(1 + 0.01 * each).bfloat16() for each in draw((64,), 48)]
    result = pc.simulate(pc.recipes.local_sgd(1), weights, backend="nccl", check="off").trees[0]
    assert (result - torch.stack(weights).double().mean(0)).abs().max() <= 2.0**-8


@pytest.mark.parametrize("nodes", [(0, 0, 1, 1), (0, 0, 0, 1, 1)])
@pytest.mark.parametrize("text", ["dense", "int8", "int4"])
def test_splitting_a_channels_last_leaf_into_several_messages_keeps_the_result(nodes, text, monkeypatch):
    inputs = [each.contiguous(memory_format=torch.channels_last) for each in draw((151, 100, 9, 9), len(nodes))]
    # Under feedback, a rank adds its residual to the mean that it encodes, and the cut decides which mean that is.
    pipeline = pc.parse(text) if text == "dense" else pc.chain(pc.bucketize(), pc.compress(text), pc.average())
    whole = pc.simulate(pipeline, inputs, nodes=nodes)
    monkeypatch.setattr(pieces, "PIECE", 2**18)
    cut, with_feedback = (pc.simulate(each, inputs, nodes=nodes) for each in (pipeline, pc.parse(text)))
    assert cut.rounds[0] > whole.rounds[0]
    assert same_data([cut.trees, cut.bytes], [whole.trees, whole.bytes])
    for result in (cut.trees[0], with_feedback.trees[0]):
        assert measure_error(result, inputs) < {"dense": 1e-6, "int8": 0.012, "int4": 0.17}[text]


def test_bucketize_device_cap_applies_on_nccl_only():
    tree = dict.fromkeys("abcdef", (2**20,))
    pipeline = pc.chain(pc.bucketize("8MiB", device_cap="12MiB"), pc.all_reduce())
    options = {"world": 4, "link": pc.Link("1gbit")}
    assert [pc.plan(pipeline, tree, backend=each, **options).rounds[0] for each in ("gloo", "nccl")] == [3, 2]


@pytest.mark.parametrize("text", ["int8", "topk", "low_rank"])
def test_residuals_from_ring_reduce_are_conserved_after_switching_to_average(text):
    """Check that no error-feedback residual is lost when a run switches from `ring_reduce` to multi-node `average`.

    After `ring_reduce`, each rank has residuals for the whole tensor, but under `average` it compresses only one shard.
    """
    lossy = pc.low_rank(4) if text == "low_rank" else pc.compress(text)
    ring = pc.chain(pc.error_feedback(), lossy, pc.bucketize(), pc.ring_reduce())
    states, books = run(ring, 4, 2, Books(4, 4 * (text == "low_rank")))
    states, books = run(pc.parse(text), 4, 2, books, states, first=2, nodes=2, backend="nccl")
    books.check(states, gradients(0, 0))


REAL_LAYOUTS = in_turn([(0, 0, 1, 1), (0, 1, 0, 1), (0, 0, 0, 1)])


@pytest.mark.usefixtures("_both_transports")
@on_ranks(4, text=("dense", "int8", "int4", "topk", "low_rank"), nodes=REAL_LAYOUTS)
def test_real_ranks_in_several_nodes_equal_the_simulator(rank, n, text, nodes):
    pipeline, group = pc.parse(text), connect_nodes(nodes)
    states, state = None, pipeline.init(gradients(rank, 0))
    for step in range(2):
        trees = [gradients(each, step) for each in range(n)]
        with pc.traffic() as sent:
            tree, state = pipeline.update(trees[rank], state, group=group)
        simulated = at_rank_0(lambda trees=trees, states=states: pc.simulate(pipeline, trees, states, nodes=nodes))
        states = simulated.states
        assert same_data([tree, state], [simulated.trees[rank], states[rank]])
        counts = simulated.bytes, simulated.messages, simulated.rounds, simulated.agreement_bytes
        assert [sent.bytes, sent.messages, sent.rounds, sent.agreement_bytes] == [each[rank] for each in counts]


@on_ranks(4, dtype=(torch.float32, torch.bfloat16), wrapped=(True, False), nodes=REAL_LAYOUTS)
def test_attached_model_on_several_nodes_matches_the_simulator(rank, n, dtype, wrapped, nodes):
    """Check that the gradients and the pipeline state under `attach` are bitwise identical to the simulator's.

    Several steps are needed, because the DDP hook updates the residuals in place only from the second step on.
    """
    pipeline = pc.chain(pc.error_feedback(), pc.bucketize("20KiB"), pc.compress("int8"), pc.average())
    torch.manual_seed(0)
    net, group = torch.nn.Sequential(*(torch.nn.Linear(70, 70) for _ in range(5))).to(dtype), connect_nodes(nodes)
    model = torch.nn.parallel.DistributedDataParallel(net, process_group=group, bucket_cap_mb=0.02) if wrapped else net
    params, states = dict(net.named_parameters()), None
    batches = [draw((3, 70), n, step) for step in range(4)]
    raw = [
        [torch.autograd.grad(net(x.to(dtype)).square().sum(), list(params.values())) for x in step] for step in batches
    ]
    handle = pc.attach(pipeline, model, group=group)
    for step, grads in zip(batches, raw, strict=True):
        model.zero_grad()
        model(step[rank].to(dtype)).square().sum().backward()
        simulated = pc.simulate(pipeline, [dict(zip(params, each, strict=True)) for each in grads], states, nodes=nodes)
        states = simulated.states
        assert same_data({name: param.grad for name, param in params.items()}, simulated.trees[rank])
    assert same_data(handle.state, states[rank])
    handle.remove()


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
def test_parallel_groups_with_different_node_layouts_give_identical_results(backend):
    """Check that two data-parallel groups with equal gradients get equal results, despite different node placement.

    The ranks of one group are on nodes (0, 0, 1), and the ranks of the other group are on nodes (0, 1, 1).
    """
    inputs = [each for each in draw((3000,), 3) for _ in range(2)]
    pipeline = pc.chain(pc.compress("int8"), pc.average(axis="data"))
    run = pc.simulate(pipeline, inputs, axes={"data": 3, "tensor": 2}, nodes=3, backend=backend)
    assert torch.equal(run.trees[0], run.trees[1])
