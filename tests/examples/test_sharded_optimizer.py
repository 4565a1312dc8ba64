"""The optimizer of examples/sharded_optimizer.py, against torch's optimizers and a float64 Muon, and its guide."""

import copy
import io
import random
import sys
from functools import partial, partialmethod
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from optree import tree_leaves
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict
from torch.nn.utils import parameters_to_vector
from torch.optim import lr_scheduler
from torch.utils._python_dispatch import TorchDispatchMode

import ptcollect as pc
from examples import sharded_optimizer
from examples.sharded_optimizer import ShardedOptimizer
from tests.examples.standalone import run_copy
from tests.support import ranks
from tests.support.gathering import gather_objects
from tests.support.nodes import launch_as
from tests.support.pages import DOCS, ROOT, read_blocks
from tests.support.ranks import on_ranks

ADAMW_SHAPES = [(7, 5), (1,), (), (4, 3, 2)]
MUON_SHAPES = [(6, 9)] * 5 + [(8, 3)] * 2
LR, MAX_NORM, STEPS = 0.01, 2.0, 4


def draw(seed, dtype=torch.float32):
    generator = torch.Generator().manual_seed(seed)
    return [torch.randn(shape, generator=generator).to(dtype) for shape in ADAMW_SHAPES + MUON_SHAPES]


def build_optimizer(params, codec):
    groups = [{"params": params[: len(ADAMW_SHAPES)]}, {"params": params[len(ADAMW_SHAPES) :], "muon": True}]
    return ShardedOptimizer(groups, LR, max_norm=MAX_NORM, codec=codec)


def take_steps(optimizer, params, steps):
    for step in steps:
        for param, grad in zip(params, draw(100 * step + dist.get_rank() + 1), strict=True):
            param.grad = grad.to(param)
        optimizer.step()


def train_reference(world_sizes):
    """Take one step in float64 for each of `world_sizes`, and return the flat weights."""
    params = draw(0, torch.float64)
    adamw, matrices = torch.optim.AdamW(params[: len(ADAMW_SHAPES)], LR), params[len(ADAMW_SHAPES) :]
    buffers = [torch.zeros_like(matrix) for matrix in matrices]
    for step, n in enumerate(world_sizes):
        for param, *grads in zip(params, *(draw(100 * step + rank + 1) for rank in range(n)), strict=True):
            param.grad = torch.stack(grads).double().mean(0)
        nn.utils.clip_grad_norm_(params, MAX_NORM)
        adamw.step()
        for matrix, buffer in zip(matrices, buffers, strict=True):
            buffer.copy_(0.95 * buffer + 0.05 * matrix.grad)
            u, singular, vh = torch.linalg.svd(0.95 * buffer + 0.05 * matrix.grad, full_matrices=False)
            singular /= singular.norm()
            for _ in range(5):
                singular = 3.4445 * singular - 4.775 * singular**3 + 2.0315 * singular**5
            rate = LR * max(1, matrix.shape[0] / matrix.shape[1]) ** 0.5
            matrix.mul_(1 - 0.01 * LR).sub_(rate * (u * singular) @ vh)
    return parameters_to_vector(params)


def check_training(rank, n):
    expected, start = train_reference([n] * STEPS), parameters_to_vector(draw(0))
    for codec, tolerance in ((None, 1e-4), ("bf16", 0.05), ("sqrt8", 0.1), ("sqrt4", 0.5), ("int8", 0.1)):
        params = [nn.Parameter(x) for x in draw(rank)]  # the optimizer broadcasts those of rank 0
        take_steps(build_optimizer(params, codec), params, range(STEPS))
        weights = parameters_to_vector(params).detach()
        assert (weights - expected).norm() < tolerance * (expected - start).norm(), codec
        assert all(torch.equal(weights, other) for other in gather_objects(weights))
        if codec is None:
            torch.testing.assert_close(weights, expected.float(), rtol=0, atol=2e-6)


def check_training_on_nodes(rank, n, layout):
    with launch_as({"GROUP_RANK": layout[rank]}):
        check_training(rank, n)


@pytest.mark.parametrize("layout", ["00", "000", "0011"])
def test_the_steps_equal_those_of_float64_and_the_replicas_stay_equal(layout):
    ranks.run(len(layout), check_training_on_nodes, {"layout": layout}, new=True)
    ranks.discard(len(layout))


@on_ranks(2, dtype=[torch.float32, torch.bfloat16])
def test_steps_far_below_the_error_of_the_codec_are_not_lost(rank, n, dtype):
    generator = torch.Generator().manual_seed(0)
    start, direction = (torch.randn(33, 128, generator=generator) for _ in range(2))
    param = nn.Parameter((0.02 * start).to(dtype))
    start, expected = param.detach().double(), param.detach().double()
    optimizer, reference = ShardedOptimizer([param], 2e-5), torch.optim.AdamW([expected], 2e-5)
    for _ in range(100):
        grads = (direction + torch.randn(n, 33, 128, generator=generator)).to(dtype)
        param.grad, expected.grad = grads[rank], grads.double().mean(0)
        optimizer.step()
        reference.step()
    assert (param - expected).norm() < (0.04 if dtype == torch.bfloat16 else 0.01) * (expected - start).norm()


def save_after_two_steps(rank, n, codec, dtype):
    """Return a checkpoint after two steps, and the weights after two more."""
    params = [nn.Parameter(x) for x in draw(0, dtype)]
    optimizer = build_optimizer(params, codec)
    take_steps(optimizer, params, range(2))
    torch.save({"params": params, "optimizer": optimizer.state_dict()}, file := io.BytesIO())
    take_steps(optimizer, params, range(2, 4))
    return file.getvalue(), parameters_to_vector(params).tolist()


def resume(rank, n, checkpoint, codec):
    saved = torch.load(io.BytesIO(checkpoint), weights_only=True)
    optimizer = build_optimizer(saved["params"], codec)
    optimizer.load_state_dict(saved["optimizer"])
    take_steps(optimizer, saved["params"], range(2, 4))
    return parameters_to_vector(saved["params"]).tolist()


def test_a_checkpoint_resumes_bitwise_with_bfloat16_weights():
    (checkpoint, expected), _ = ranks.run(2, save_after_two_steps, {"codec": "sqrt8", "dtype": torch.bfloat16})
    assert ranks.run(2, resume, {"checkpoint": checkpoint, "codec": "sqrt8"}) == [expected] * 2


def test_a_checkpoint_resumes_on_another_number_of_ranks():
    (checkpoint, _), *_ = ranks.run(3, save_after_two_steps, {"codec": None, "dtype": torch.float32})
    for weights in ranks.run(2, resume, {"checkpoint": checkpoint, "codec": None}):
        assert weights == pytest.approx(train_reference([3, 3, 2, 2]).tolist(), abs=2e-6)


@on_ranks(2)
def test_an_overflow_on_one_rank_skips_the_step_on_all_under_a_scaler(rank, n):
    params = [nn.Parameter(x) for x in draw(0)]
    optimizer, scaler = build_optimizer(params, None), torch.amp.GradScaler("cpu")
    for step, overflows in ((0, False), (7, True), (1, False)):
        grads = draw(100 * step + rank + 1)
        if overflows and rank == 1:
            grads[0][0, 0] = torch.inf
        scaler.scale(sum((param * grad).sum() for param, grad in zip(params, grads, strict=True))).backward()
        scaler.step(optimizer)
        scaler.update()
        assert optimizer.grad_norm.isfinite() != overflows
    torch.testing.assert_close(parameters_to_vector(params), train_reference([n, n]).float(), rtol=0, atol=2e-6)


@on_ranks(2)
def test_the_recipe_accumulates_leaves_frozen_layers_alone_and_follows_a_scheduler(rank, n):
    def build_model():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))
        model[0].requires_grad_(False)
        return model

    names, reference = {"model": build_model()}, build_model().double()
    with mock.patch.dict(sys.modules, sharded_optimizer=sharded_optimizer):
        exec(read_blocks(DOCS / "meshes.md", "py")[1].text, names)
    optimizers = names["optimizer"], torch.optim.AdamW(reference.parameters(), 1e-3)
    schedulers = [lr_scheduler.ExponentialLR(optimizer, 0.5) for optimizer in optimizers]
    for batches in torch.randn(3, 2, n, 4, 8) + 1:
        for batch in batches:
            names["model"](batch[rank]).square().mean().backward()
            reference(batch.double()).square().mean().backward()
        nn.utils.clip_grad_norm_(reference.parameters(), 1.0)
        for optimizer, scheduler in zip(optimizers, schedulers, strict=True):
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
    start, got, expected = (
        parameters_to_vector(each.parameters()) for each in (build_model(), names["model"], reference)
    )
    assert (got - expected).norm() < 0.03 * (expected - start).norm()
    assert torch.equal(names["model"][0].weight, build_model()[0].weight)
    names["model"][0].requires_grad_(True)
    with pytest.raises(RuntimeError, match="frozen or unfrozen"):
        names["optimizer"].step()


def step_both(rank, n, pairs, seed):
    """Give each (model, optimizer) of `pairs` the same step: a sharded one gets this rank's batch, and others all."""
    batches = torch.randn(n, 4, 5, generator=torch.Generator().manual_seed(seed))
    for model, optimizer in pairs:
        optimizer.zero_grad()
        model(batches[rank] if isinstance(optimizer, ShardedOptimizer) else batches).square().mean().backward()
        optimizer.step()


def build_pair(kind, **options):
    torch.manual_seed(0)
    model = nn.Linear(5, 3)
    return model, kind(model.parameters(), 0.1, **options)


@on_ranks(2)
def test_the_loop_may_clamp_the_weights_between_steps(rank, n):
    pairs = build_pair(ShardedOptimizer, codec=None, max_norm=0), build_pair(torch.optim.AdamW)
    for step in range(4):
        step_both(rank, n, pairs, step)
        torch.testing.assert_close(pairs[0][0].state_dict(), pairs[1][0].state_dict())
        for model, _ in pairs:
            model.weight.detach().clamp_(min=0.2)


@on_ranks(2, source=["torch's AdamW", "keyed by name"])
def test_other_forms_of_checkpoints_keep_the_moments(rank, n, source):
    old, reference = build_pair(ShardedOptimizer, codec=None), build_pair(torch.optim.AdamW)
    step_both(rank, n, [old, reference], 0)
    model, optimizer = build_pair(ShardedOptimizer, codec=None)
    if source == "keyed by name":
        set_optimizer_state_dict(model, optimizer, get_optimizer_state_dict(*old))
    else:
        optimizer.load_state_dict(reference[1].state_dict())
    model.load_state_dict(old[0].state_dict())
    step_both(rank, n, [(model, optimizer), reference], 1)
    torch.testing.assert_close(model.state_dict(), reference[0].state_dict())


@on_ranks(2, frozen=[0, 1])
def test_unfreezing_a_matrix_keeps_the_state_of_the_others(rank, n, frozen):
    params = [nn.Parameter(torch.ones(2, 3), requires_grad=index != frozen) for index in range(3)]
    old = ShardedOptimizer([{"params": params, "muon": True}], codec=None)
    sum((index + 1 + rank) * param.sum() for index, param in enumerate(params)).backward()
    old.step()
    params[frozen].requires_grad_(True)
    new = ShardedOptimizer([{"params": params, "muon": True}], codec=None)
    new.load_state_dict(old.state_dict())
    buffers = [state["momentum_buffer"].mean().item() for state in new.state_dict()["state"].values()]
    assert buffers == pytest.approx([0.05 * (index + 1.5) * (index != frozen) for index in range(3)])


def test_muon_rejects_a_vector():
    with pytest.raises(ValueError, match=r"Muon expects matrices, got the shape \(3,\)"):
        ShardedOptimizer([{"params": [nn.Parameter(torch.ones(3))], "muon": True}])


@on_ranks(2)
def test_a_network_may_be_frozen_between_backward_and_step(rank, n):
    pairs = build_pair(ShardedOptimizer, codec=None), build_pair(torch.optim.AdamW)

    def freeze(optimizer, *_):
        for param in optimizer.param_groups[0]["params"]:
            param.requires_grad_(False)

    for _, optimizer in pairs:
        optimizer.register_step_pre_hook(freeze)
    for step in range(2):
        for model, _ in pairs:
            model.requires_grad_(True)
        step_both(rank, n, pairs, step)
        torch.testing.assert_close(pairs[0][0].state_dict(), pairs[1][0].state_dict())


def test_an_optimizer_of_a_frozen_network_does_nothing_and_raises_for_gradients():
    param = nn.Parameter(torch.ones(3), requires_grad=False)
    optimizer = ShardedOptimizer([param])
    assert optimizer.step(lambda: 2.0) == 2.0
    param.grad = torch.ones(3)
    with pytest.raises(RuntimeError, match="all parameters were frozen when the optimizer was created"):
        optimizer.step()
    assert param.tolist() == [1.0, 1.0, 1.0]


ADAMW_OPTIONS = {
    "betas": [(0.5, 0.3), (0.8, 0.6)],
    "eps": [1e-3, 0.5],
    "amsgrad": [True, True, False],
    "maximize": [True, False],
    "foreach": [True, False],
}
MUON_OPTIONS = {
    "momentum": [0.5, 0.8],
    "nesterov": [True, False],
    "ns_steps": [1, 3],
    "ns_coefficients": [(2.0, -1.5, 0.5)],
    "eps": [1e-5, 30.0],
    "adjust_lr_fn": [None, "original", "match_rms_adamw"] + ["spectral_unclamped"] * (torch.__version__ >= "2.16"),
}
SCHEDULERS = [
    partial(lr_scheduler.ExponentialLR, gamma=0.8),
    partial(lr_scheduler.CosineAnnealingLR, T_max=8),
    partial(lr_scheduler.OneCycleLR, max_lr=0.05, total_steps=10, cycle_momentum=False),
    partial(lr_scheduler.OneCycleLR, max_lr=0.05, total_steps=10, base_momentum=0.3),
    partial(lr_scheduler.CyclicLR, base_lr=0.01, max_lr=0.05, step_size_up=2, base_momentum=0.3),
]


def compare_random_program(rank, n, seed, is_muon):
    rng = random.Random(seed)
    torch.manual_seed(seed)
    choices = MUON_OPTIONS if is_muon else ADAMW_OPTIONS
    options = {name: rng.choice(values) for name, values in choices.items() if rng.random() < 0.7}
    options |= {"lr": rng.choice([0.01, 0.05]), "weight_decay": rng.choice([0, 0.3]), "unknown": "is legal"}
    marker = {rng.choice(["muon", "use_muon"]): is_muon}
    starts = [torch.randn(shape) for shape in ([(6, 24)] * 4 + [(20, 5)] if is_muon else ADAMW_SHAPES)]
    if not is_muon:
        starts.append(torch.randn(2, 3, 2, 2).to(memory_format=torch.channels_last))
    params, twins = ([nn.Parameter(start + offset) for start in starts] for offset in (rank, 0))
    optimizer = ShardedOptimizer([{"params": params} | marker | options], codec=None)
    reference = (torch.optim.Muon if is_muon else torch.optim.AdamW)([{"params": twins} | options])
    schedule = rng.choice(SCHEDULERS)
    scheduler, reference_scheduler = schedule(optimizer), schedule(reference)
    for _ in range(5):
        for param, twin in zip(params, twins, strict=True):
            grads = torch.randn(n, *param.shape)
            param.grad, twin.grad = torch.empty_like(param).copy_(grads[rank]), grads.mean(0)
        for each in (optimizer, reference, scheduler, reference_scheduler):
            each.step()
        if source := rng.choice([None, None, optimizer, reference]):
            checkpoint, progress = source.state_dict(), scheduler.state_dict()
            optimizer = ShardedOptimizer([{"params": params} | marker], codec=None)
            scheduler = schedule(optimizer)
            scheduler.load_state_dict(progress)
            optimizer.load_state_dict(checkpoint)
    tolerance = 0.04 if is_muon else 1e-4  # torch's Muon iterates in bfloat16
    for param, twin, start in zip(params, twins, starts, strict=True):
        assert (param - twin).norm() < tolerance * (twin - start).norm() + 1e-6, (seed, options)


@on_ranks(3)
def test_random_options_schedulers_and_checkpoints_match_torch(rank, n):
    for seed in range(12):
        compare_random_program(rank, n, seed, is_muon=False)
        if hasattr(torch.optim, "Muon"):
            compare_random_program(rank, n, seed, is_muon=True)


def build_trained(kind=ShardedOptimizer, shape=(2, 3), **options):
    param = nn.Parameter(torch.ones(shape))
    optimizer = kind([{"params": [param], **options}])
    param.grad = torch.randn(shape)
    optimizer.step()
    return optimizer


def check_rejected(optimizer, method, argument, message):
    before = copy.deepcopy(optimizer.state_dict())
    with pytest.raises((TypeError, ValueError), match=message):
        getattr(optimizer, method)(argument)
    assert optimizer.state_dict()["param_groups"] == before["param_groups"]
    torch.testing.assert_close(optimizer.state_dict()["state"], before["state"], rtol=0, atol=0)
    optimizer.step()


@pytest.mark.parametrize(
    ("name", "value"), [("differentiable", True), ("decoupled_weight_decay", False), ("adjust_lr_fn", "other")]
)
def test_an_unsupported_option_raises_and_changes_nothing(name, value):
    with pytest.raises(ValueError, match=name):
        build_trained(**{name: value})
    check_rejected(build_trained(), "add_param_group", {"params": nn.Parameter(torch.ones(2)), name: value}, name)
    checkpoint = build_trained().state_dict()
    checkpoint["param_groups"][0][name] = value
    check_rejected(build_trained(), "load_state_dict", checkpoint, name)


def test_a_checkpoint_of_another_algorithm_or_model_raises_and_changes_nothing():
    for is_muon, checkpoint, message in (
        (True, build_trained(torch.optim.AdamW).state_dict(), "exp_avg of another algorithm"),
        (True, build_trained().state_dict(), "exp_avg of another algorithm"),
        (False, build_trained(torch.optim.SGD, momentum=0.9).state_dict(), "momentum_buffer of another algorithm"),
        (False, build_trained(shape=(3, 2)).state_dict(), r"shape \(2, 3\), got \(3, 2\)"),
        (False, {}, r"groups of the sizes \[1\]"),
    ):
        check_rejected(build_trained(muon=is_muon), "load_state_dict", checkpoint, message)
    build_trained().load_state_dict(build_trained(torch.optim.Adam).state_dict())  # without decay, it equals AdamW


def test_float64_weights_are_rejected():
    check_rejected(build_trained(), "add_param_group", {"params": nn.Parameter(torch.ones(2).double())}, "float64")


@on_ranks(2)
def test_an_added_group_and_a_deep_copy_train(rank, n):
    params = [nn.Parameter(x) for x in draw(rank)]
    optimizer = ShardedOptimizer(params[: len(ADAMW_SHAPES)], LR, max_norm=MAX_NORM, codec=None)
    optimizer.add_param_group({"params": iter(params[len(ADAMW_SHAPES) :]), "use_muon": True})
    take_steps(optimizer, params, range(2))
    for each, weights in (copy.deepcopy((optimizer, params)), (optimizer, params)):
        take_steps(each, weights, range(2, 4))
        torch.testing.assert_close(parameters_to_vector(weights), train_reference([n] * 4).float(), rtol=0, atol=2e-6)


@on_ranks(2)
def test_a_checkpoint_of_the_example_that_sharded_by_rows_resumes(rank, n):
    # Written by save_after_two_steps(codec=None, dtype=torch.float32) on three ranks, at commit cdd8fe7.
    checkpoint = (Path(__file__).parent / "fixtures" / "sharded_by_rows.pt").read_bytes()
    assert resume(rank, n, checkpoint, None) == pytest.approx(train_reference([3, 3, 2, 2]).tolist(), abs=2e-6)
    current, _ = save_after_two_steps(rank, n, None, torch.float32)
    old, new = (torch.load(io.BytesIO(file), weights_only=True)["optimizer"] for file in (checkpoint, current))
    for old_group, new_group in zip(old["param_groups"], new["param_groups"], strict=True):
        assert old_group.keys() == new_group.keys()  # torch.distributed.checkpoint raises for a missing key


def save_once_and_map(rank, n, path):
    params = [nn.Parameter(x) for x in draw(0)]
    optimizer = build_optimizer(params, "sqrt8")
    take_steps(optimizer, params, range(1))
    expected = optimizer.state_dict()["state"]
    copy_to_host = mock.Mock(side_effect=torch.Tensor.cpu)
    with mock.patch.object(torch.Tensor, "cpu", partialmethod(copy_to_host)):
        checkpoint = optimizer.state_dict(rank0_only=True)
    assert bool(checkpoint) == copy_to_host.called == (rank == 0)
    if rank == 0:
        torch.save(checkpoint, path)
    dist.barrier()
    optimizer, checkpoint = build_optimizer(params, "sqrt8"), torch.load(path, mmap=True, weights_only=True)
    with CountAllocations() as allocations:
        optimizer.load_state_dict(checkpoint)
    torch.testing.assert_close(optimizer.state_dict()["state"], expected, rtol=0, atol=0)
    return allocations.elements / sum(x.numel() for x in tree_leaves(expected) if torch.is_tensor(x))


class CountAllocations(TorchDispatchMode):
    elements = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **kwargs or {})
        if torch.is_tensor(result) and not func.is_view:
            self.elements += result.numel()
        return result


def test_only_rank_0_keeps_a_large_checkpoint_and_loading_copies_only_shards(tmp_path):
    assert 1 <= sum(ranks.run(3, save_once_and_map, {"path": str(tmp_path / "optimizer.pt")})) < 1.1


@on_ranks(3)
def test_adamw_does_not_pad_a_parameter_with_few_rows(rank, n):
    totals = [pc.metrics(totals=True).get("bytes", 0)]
    for shape in ((1, 3072), (3072,)):
        build_trained(shape=shape)
        totals.append(pc.metrics(totals=True)["bytes"])
    assert totals[1] - totals[0] == totals[2] - totals[1] > 0


def follow_guide(until=None):
    code, names = (ROOT / "examples" / "sharded_sgd.py").read_text(encoding="utf-8"), {}
    torch.manual_seed(dist.get_rank())
    with mock.patch.object(dist, "init_process_group"):
        exec(code[: code.index(until)] if until else code, names)
    return names


def test_the_example_of_a_step_leaves_equal_weights_on_all_ranks():
    sums = [line.split()[-1] for line in run_copy("sharded_sgd.py", n=4).splitlines()]
    assert sums == [sums[0]] * 4


@on_ranks(2)
def test_an_edit_of_the_guides_master_reaches_all_ranks(rank, n):
    names = follow_guide(until="def compute_loss")
    names["master"]["weight"].zero_()
    params, _ = names["step"](names["params"], names["master"], names["params"], lr=0)
    assert params["weight"].abs().max() < 0.01


@on_ranks(2)
def test_the_guides_step_in_place_works_with_a_scaler(rank, n):
    names, scaler = follow_guide(), torch.amp.GradScaler("cpu", init_scale=1024.0)
    params, master, state = names["params"], names["master"], names["state"]
    torch.testing.assert_close(pc.own_shard(params), master, rtol=0, atol=1e-4)
    for overflows in (False, True, False):
        grads = {name: scaler.scale(torch.full_like(param, 0.01 * (rank + 1))) for name, param in params.items()}
        if overflows and rank == 1:
            grads["bias"][0] = torch.inf
        before = master["weight"].clone()
        means, state = names["guarded"].update(grads, state, loss_scale=scaler)
        for name, mean in pc.own_shard(means).items():
            master[name].grad = mean
        scaler.step(names["optimizer"])
        scaler.update()
        assert torch.equal(master["weight"], before) == overflows
    assert master["weight"].grad.mean().item() == pytest.approx(0.015, rel=0.02)
    assert scaler.get_scale() == 512


@on_ranks(2)
def test_frozen_parameters_start_from_rank_0_in_dtypes_that_the_backend_lacks(rank, n):
    values = torch.full((3, 2), rank + 1).T
    frozen = [torch.nn.Parameter(values.to(dtype), False) for dtype in (torch.float8_e4m3fn, torch.int16)]
    scalar = torch.nn.Parameter(torch.tensor(rank + 1.0))
    ShardedOptimizer([*frozen, scalar])
    assert all(param.float().eq(1).all() for param in (*frozen, scalar))
