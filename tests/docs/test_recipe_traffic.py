"""The recipes that docs/jobs.md gives for plain PyTorch, with gradient accumulation, against the unchanged job."""

import copy
import math
from contextlib import ExitStack, contextmanager, nullcontext

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import ptcollect as pc
from tests.support.gathering import gather_objects
from tests.support.pages import DOCS, ROOT, read_blocks
from tests.support.platforms import needs_proc
from tests.support.ranks import on_ranks
from tests.support.traffic import STEPS, assert_compresses, compare_with_unchanged, read_weights

pytestmark = needs_proc

WIDTH = 256
MICRO_BATCHES = 2


@pytest.fixture(autouse=True)
def use_sockets(monkeypatch):
    monkeypatch.setenv("PTCOLLECT_SHARED_MEMORY", "0")


def find_code(page, text):
    """Return the first Python block of `page` that contains `text`."""
    return next(block.text for block in read_blocks(DOCS / page, "python") if text in block.text)


def find_line(page, text):
    return next(line for line in find_code(page, text).splitlines() if text in line)


FSDP2_RECIPE = find_line("meshes.md", "handle = ")
WEIGHTS_RECIPE = find_line("meshes.md", "weights=")


def build_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))


def build_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def compute_loss(model, batch):
    return F.mse_loss(model(batch), batch.flip(1))


def run_steps(model, meter, micro_batches, take_step):
    """Call ``take_step(optimizer, batches)`` for each step, and return the change of the weights."""
    optimizer, initial_weights = build_optimizer(model), read_weights(model)
    torch.manual_seed(1 + dist.get_rank())
    for _ in range(STEPS):
        take_step(optimizer, torch.randn(micro_batches, 4, WIDTH))
        meter.record_step()
    return read_weights(model) - initial_weights


def run_loop(model, meter, micro_batches, no_sync=nullcontext, before_step=lambda: None):
    def take_step(optimizer, batches):
        optimizer.zero_grad()
        with no_sync():
            for batch in batches[:-1]:
                (compute_loss(model, batch) / micro_batches).backward()
        (compute_loss(model, batches[-1]) / micro_batches).backward()
        before_step()
        optimizer.step()

    return run_steps(model, meter, micro_batches, take_step)


# A hand-written all-reduce --------------------------------------------------------------------------------------------


def run_with_all_reduce(model, meter, micro_batches):
    def all_reduce():
        for param in model.parameters():
            dist.all_reduce(param.grad)
            param.grad /= dist.get_world_size()

    return run_loop(model, meter, micro_batches, before_step=all_reduce)


def run_with_sync_grads(model, meter, micro_batches):
    page = {"pc": pc}
    exec(find_code("training.md", "def train_step"), page)
    return run_steps(model, meter, micro_batches, lambda *args: page["train_step"](model, *args, compute_loss))


def run_with_overlap(model, meter, micro_batches):
    return run_loop(model, meter, micro_batches, pc.attach("sqrt8", model).no_sync)


def run_with_flat_gradients(model, meter, micro_batches):
    def average():
        grads = [param.grad for param in model.parameters()]
        page = {"pipeline": pc.parse("sqrt8"), "flat": parameters_to_vector(grads)}
        exec(find_line("training.md", "pipeline(flat)"), page)
        vector_to_parameters(page["flat"], grads)

    return run_loop(model, meter, micro_batches, before_step=average)


REPLACEMENTS = {"sync_grads": run_with_sync_grads, "attach": run_with_overlap, "flat": run_with_flat_gradients}


@on_ranks(2, recipe=REPLACEMENTS, counts=((8, 8), (8, 5)))
def test_a_hand_written_all_reduce_is_replaced_by_a_quarter_of_its_bytes(rank, n, recipe, counts):
    def train(uses_recipe, meter):
        model = build_model()
        update = (REPLACEMENTS[recipe] if uses_recipe else run_with_all_reduce)(model, meter, counts[rank])
        assert torch.equal(*gather_objects(read_weights(model)))
        return update

    assert_compresses(train, 0.27)


@on_ranks(2)
def test_attach_without_no_sync_doubles_the_bytes_of_eight_micro_batches_as_the_pages_say(rank, n):
    def train(uses_attach, meter):
        model = build_model()
        if not uses_attach:
            return run_with_all_reduce(model, meter, 8)
        handle = pc.attach("sqrt8", model)
        update = run_loop(model, meter, 8)
        assert handle.metrics()["compression_ratio"] == pytest.approx(4, abs=0.1)
        return update

    assert compare_with_unchanged(train).share == pytest.approx(2, abs=0.1)


# DDP ------------------------------------------------------------------------------------------------------------------


def wrap_whole(model, uses_recipe):
    ddp = DistributedDataParallel(model)
    if uses_recipe:
        pc.attach("sqrt8", ddp)
    return ddp


def wrap_each_layer(model, uses_recipe):
    return nn.Sequential(wrap_whole(model[0], uses_recipe), model[1], wrap_whole(model[2], uses_recipe))


def keep_first_layer_local(model, uses_recipe):
    torch.manual_seed(10 + dist.get_rank())
    model[0].reset_parameters()
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model[0], ["weight", "bias"])
    return nn.Sequential(model[0], model[1], wrap_whole(model[2], uses_recipe))


DDP_JOBS = {"one module": wrap_whole, "several modules": wrap_each_layer, "local parameters": keep_first_layer_local}


@contextmanager
def defer_ddp(model):
    with ExitStack() as stack:
        for module in model.modules():
            if isinstance(module, DistributedDataParallel):
                stack.enter_context(module.no_sync())
        yield


@on_ranks(2, job=DDP_JOBS, defers=(False, True))
def test_a_ddp_job_sends_a_quarter_of_its_bytes(rank, n, job, defers):
    def train(uses_recipe, meter):
        model = DDP_JOBS[job](build_model(), uses_recipe)
        return run_loop(model, meter, MICRO_BATCHES, lambda: defer_ddp(model) if defers else nullcontext())

    assert_compresses(train, 0.27, tolerance=0.03)


# FSDP2 ----------------------------------------------------------------------------------------------------------------


def shard(model, mesh):
    for module in (*(layer for layer in model if isinstance(layer, nn.Linear)), model):
        fully_shard(module, mesh=mesh)
    return model


@contextmanager
def defer_fsdp(model):
    model.set_requires_gradient_sync(False)
    yield
    model.set_requires_gradient_sync(True)


FSDP_JOBS = {  # the mesh, the recipe, and its largest share of the bytes without and with `defer_fsdp`
    "shards": ((2,), FSDP2_RECIPE, (0.58, 0.74)),
    "shards and weights": ((2,), WEIGHTS_RECIPE, (0.2, 0.23)),
    "replicas": ((2, 1), FSDP2_RECIPE, (0.27, 0.27)),
}


@on_ranks(2, job=FSDP_JOBS, defers=(False, True))
def test_an_fsdp2_job_sends_less(rank, n, job, defers):
    shape, recipe, shares = FSDP_JOBS[job]
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")[-len(shape) :])

    def train(uses_recipe, meter):
        model = shard(build_model(), mesh)
        if uses_recipe:
            exec(recipe, {"pc": pc, "model": model})
        return run_loop(model, meter, MICRO_BATCHES, lambda: defer_fsdp(model) if defers else nullcontext())

    assert_compresses(train, shares[defers], tolerance=0.03)


def compute_log_probabilities(model, tokens):
    logits = 8 * model(tokens[:, :-1].flatten())  # about as confident as a trained model
    return -F.cross_entropy(logits, tokens[:, 1:].flatten(), reduction="none").view(len(tokens), -1).sum(1)


@on_ranks(2, has_exact_weights=(True, False))
def test_the_first_loss_of_dpo_is_ln_2_unless_the_weights_are_compressed(rank, n, has_exact_weights):
    torch.manual_seed(0)
    policy = nn.Sequential(nn.Embedding(64, 32), nn.Linear(32, 32), nn.GELU(), nn.Linear(32, 64))
    mesh = init_device_mesh("cpu", (n,))
    reference = shard(copy.deepcopy(policy).requires_grad_(False), mesh)
    exec(FSDP2_RECIPE if has_exact_weights else WEIGHTS_RECIPE, {"pc": pc, "model": shard(policy, mesh)})
    torch.manual_seed(1 + rank)
    errors = []
    for tokens in torch.randint(64, (2, 8, 129)):  # two micro-batches of four pairs
        log_ratios = compute_log_probabilities(policy, tokens) - compute_log_probabilities(reference, tokens)
        chosen, rejected = log_ratios.chunk(2)
        losses = -F.logsigmoid(0.1 * (chosen - rejected))
        losses.mean().backward()
        errors.append((losses - math.log(2)).abs().max().item())
    assert max(errors) < 1e-6 if has_exact_weights else min(errors) > 1e-2


def test_the_page_that_offers_compressed_weights_excludes_preference_training():
    page = (ROOT / "docs" / "meshes.md").read_text(encoding="utf-8")
    assert "not use `weights=` for preference or RL training" in page
