"""``attach(weight=...)`` gives the gradient of the mean loss over the samples of all ranks, in every layout."""

import pytest
import torch
from torch.distributed.algorithms.join import Join
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.checkpoint import checkpoint

import ptcollect as pc
from ptcollect.foundation.leaves.dtensors import local
from tests.adapters import layouts
from tests.adapters.replicas import (
    LR,
    MEAN,
    assert_close,
    assert_equal_on_ranks,
    build_model,
    build_sgd,
    compute_loss,
    flatten,
    load,
    make_batch,
    save_on_first_rank,
)
from tests.support.ranks import in_turn, on_ranks


def count_tokens(step, rank):
    """Return the token count of `rank` in `step`; rank 1 has no tokens in step 1."""
    return 0 if (step, rank) == (1, 1) else 1 + 3 * rank + step


def run_weighted(rank, n, layout, pipeline, batches=1):
    model, reference, tokens = layouts.build(layout), build_model().double(), []
    optimizers = build_sgd(model), build_sgd(reference)
    handle = layouts.attach(layout, pipeline, model, optimizers[0], weight=lambda: torch.tensor(tokens[-1]))
    for step in range(3):
        tokens.append(count_tokens(step, rank))
        total = sum(count_tokens(step, other) for other in range(n))
        for index in range(batches):
            with handle.no_sync() if index < batches - 1 else torch.enable_grad():
                (compute_loss(model, step + 9 * index, rank) * (1 if tokens[-1] else torch.nan)).backward()
            for other in range(n):
                (compute_loss(reference, step + 9 * index, other) * count_tokens(step, other) / total).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    return model, reference


@on_ranks(2, 3, layout=layouts.TWO_RANKS, batches=(1, 2))
def test_every_adapter_weights_gradients_by_sample_count(rank, n, layout, batches):
    assert_close(*run_weighted(rank, n, layout, "dense", batches))


@on_ranks(4, layout=layouts.FOUR_RANKS, pipeline=("dense", "int8"), batches=in_turn([1, 2]))
def test_gradients_are_weighted_by_sample_count_on_two_nodes(rank, n, layout, pipeline, batches):
    assert_close(*run_weighted(rank, n, layout, pipeline, batches), atol=1e-5 if pipeline == "dense" else 3e-3)


@on_ranks(2, layout=("plain", "ddp"))
def test_rank_that_finished_early_under_join_has_zero_weight(rank, n, layout):
    model, reference = layouts.build(layout), build_model().double()
    handle = pc.attach(MEAN, model, weight=lambda: 5)
    with Join([handle]):
        if rank:
            compute_loss(model, 0, rank).backward()
            compute_loss(reference, 0, rank).backward()
            assert_close(*([param.grad for param in each.parameters()] for each in (model, reference)))


ROUNDS = {
    "local_sgd": ("recipes.local_sgd(3)", 3, [3]),
    "finish": ("recipes.local_sgd(3)", 5, [3, 5]),
    "post_local_sgd": ("chain(post_local_sgd(2, every=3), ring_reduce())", 5, [1, 2, 5]),
}


@on_ranks(2, 4, case=ROUNDS, resumes=(False, True))
def test_parameter_average_is_weighted_by_the_samples_since_the_last_average(rank, n, case, resumes):
    """Parameter averaging weights each replica by the number of tokens that it processed since the last average.

    There are two replicas. With four ranks, each replica is a node of two ranks under DDP.
    """
    text, steps, averages = ROUNDS[case]
    layout, size = ("plain", 1) if n == 2 else ("nodes", 2)

    def start():
        model = layouts.build(layout)
        optimizer = build_sgd(model)
        return model, optimizer, layouts.attach(layout, text, model, optimizer, weight=lambda: tokens)

    (model, optimizer, handle), replicas, sums = start(), [build_model().double() for _ in range(2)], [0, 0]
    for step in range(steps):
        tokens = count_tokens(step, rank)
        optimizer.zero_grad()
        (compute_loss(model, step, rank) * (1 if tokens else torch.nan)).backward()
        optimizer.step()
        if resumes and step == 1:
            saved = save_on_first_rank(handle)
            model, optimizer, handle = start()
            load(saved, handle)
        for index, replica in enumerate(replicas):
            counts = {other: count_tokens(step, other) for other in range(size * index, size * index + size)}
            loss = sum(count * compute_loss(replica, step, other) for other, count in counts.items())
            grads = torch.autograd.grad(loss / max(sum(counts.values()), 1), list(replica.parameters()))
            for param, grad in zip(replica.parameters(), grads, strict=True):
                param.data -= LR * grad
            sums[index] += sum(counts.values())
        if step + 1 in averages:
            mean = (sums[0] * flatten(replicas[0]) + sums[1] * flatten(replicas[1])) / sum(sums)
            for replica in replicas:
                torch.nn.utils.vector_to_parameters(mean.clone(), replica.parameters())
            sums = [0, 0]
    handle.finish()
    assert_close(model, replicas[0])


def run_with_empty_steps(rank, layout, pipeline, counts, scale=1.0):
    """Return the weights after steps with these token counts. Without tokens the loss is NaN."""
    model, tokens = layouts.build(layout), []
    optimizer, scaler = build_sgd(model), torch.amp.GradScaler("cpu", init_scale=scale, enabled=scale != 1)
    handle = layouts.attach(layout, pipeline, model, optimizer, weight=lambda: tokens[-1], loss_scale=scaler)
    for count in counts:
        tokens.append(count * (1 + rank))
        optimizer.zero_grad()
        scaler.scale(compute_loss(model, count, rank) * (1 if count else torch.nan)).backward()
        assert count or not any(local(param.grad).any() for param in model.parameters())
        scaler.step(optimizer)
        scaler.update()
    assert (handle.state["step"], handle.metrics()["skipped"], scaler.get_scale()) == (len(counts), 0, scale)
    return model


def check_empty_steps(rank, layout, pipeline, scale):
    """Assert that inserting steps without samples does not change the final weights.

    This shows that such steps neither apply nor drop the error-feedback residual.
    """
    scale = 1.0 if layout.endswith("in_part") else scale  # a GradScaler cannot mix tensors and DTensors
    got = run_with_empty_steps(rank, layout, pipeline, [0, 1, 0, 0, 2, 3], scale)
    assert_close(got, run_with_empty_steps(rank, layout, pipeline, [1, 2, 3], scale), atol=0)


CLIPPED = pc.chain(pc.error_feedback(), pc.compress("int4"), pc.average(), pc.clip_by_value(0.5))


@on_ranks(2, layout=layouts.TWO_RANKS, pipeline=in_turn(["int8", CLIPPED]), scale=in_turn([1.0, 1.0, 256.0]))
def test_a_step_without_samples_has_zero_gradients(rank, n, layout, pipeline, scale):
    check_empty_steps(rank, layout, pipeline, scale)


@on_ranks(4, layout=layouts.FOUR_RANKS, scale=in_turn([1.0, 256.0]))
def test_step_without_samples_has_zero_gradients_on_two_nodes(rank, n, layout, scale):
    check_empty_steps(rank, layout, "int8", scale)


@on_ranks(4)
def test_accumulated_gradients_are_averaged_when_the_last_micro_batch_is_empty(rank, n):
    model, reference, tokens = layouts.build("hsdp"), build_model().double(), []
    handle = pc.attach(pc.chain(MEAN, pc.clip_by_value(1e9)), model, weight=lambda: tokens[-1])
    tokens.append(1)
    with handle.no_sync():
        compute_loss(model, 0, rank).backward()
    tokens.append(0)
    (compute_loss(model, 1, rank) * torch.nan).backward()
    sum(compute_loss(reference, 0, other) / n for other in range(n)).backward()
    assert_close(*([param.grad for param in each.parameters()] for each in (model, reference)))


@on_ranks(4, layout=("plain", "ddp", "ddp_view", "nodes", "fsdp", "hsdp"), pipeline=in_turn(["dense", "int8"]))
def test_a_pass_without_samples_keeps_the_mean_of_earlier_passes(rank, n, layout, pipeline):
    model, reference, tokens = layouts.build(layout), build_model().double(), []
    layouts.attach(layout, pipeline, model, weight=lambda: tokens[-1])
    for step, counts in enumerate([[1, 2, 3, 4], [0] * n, [0] * n, [0, 1, 0, 3], [0] * n]):
        tokens.append(counts[rank])
        (compute_loss(model, step, rank) * (1 if counts[rank] else torch.nan)).backward()
        for other in filter(counts.__getitem__, range(n)):
            (compute_loss(reference, step, other) * counts[other] / sum(counts)).backward()
        grads = ([param.grad for param in each.parameters()] for each in (model, reference))
        assert_close(*grads, atol=1e-5 if pipeline == "dense" else 3e-2)


@on_ranks(2, layout=("plain", "ddp"))
def test_the_weight_function_is_called_once_in_a_synchronized_pass_and_not_under_no_sync(rank, n, layout):
    model, counts = layouts.build(layout), [1 + rank] * 3
    handle = pc.attach(MEAN, model, weight=counts.pop)
    for step, is_synced in enumerate([True, True, False, True]):
        with torch.enable_grad() if is_synced else handle.no_sync():
            compute_loss(model, step, rank).backward()
    assert not counts


def compute_crossing_loss(model, rank, group, is_reentrant=False):
    """Return a loss that depends on the outputs of all ranks of `group`, as with gathered negatives."""

    def center(outputs):
        return outputs - pc.average()(outputs, group=group, differentiable=True)

    outputs = model(make_batch(model, 0, rank))
    centered = checkpoint(center, outputs, use_reentrant=True) if is_reentrant else center(outputs)
    return (centered - rank).square().mean()


@on_ranks(2, layout=("plain", "ddp", "fsdp", "sync_grads"), is_reentrant=(False, True))
def test_weight_raises_if_backward_crosses_ranks_and_the_advised_loss_is_right(rank, n, layout, is_reentrant):
    group, weights = torch.distributed.new_group(), [1, 3]

    def run_pass(factor, **options):
        model = layouts.build("plain" if layout == "sync_grads" else layout)
        if layout != "sync_grads":
            pc.attach("dense", model, **options)
        (factor * compute_crossing_loss(model, rank, group, is_reentrant)).backward()
        if layout == "sync_grads":
            pc.sync_grads("dense", model, **options)
        return [param.grad for param in model.parameters()]

    with pytest.raises(pc.PipelineError, match=r"backward pass of average\(\) has mixed .* \[0, 1\]; omit weight="):
        run_pass(1, weight=lambda: weights[rank])
    reference = build_model().double()
    outputs = torch.stack([reference(make_batch(reference, 0, other)) for other in range(n)])
    sum(weights[i] / 4 * (outputs[i] - outputs.mean(0) - i).square().mean() for i in range(n)).backward()
    grads = run_pass(weights[rank] / pc.average()(float(weights[rank])))
    assert_close(grads, [param.grad for param in reference.parameters()])


@on_ranks(4, is_attached=(False, True))
def test_weight_accepts_a_pass_that_crosses_other_ranks_and_an_earlier_pass_of_another_model(rank, n, is_attached):
    mesh, model = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "tensor")), build_model()
    options = {"group": mesh["data"], "weight": lambda: 1 + rank // 2}
    if is_attached:
        pc.attach(MEAN, model, **options)
    for _ in range(2):
        compute_crossing_loss(build_model(), rank, None).backward()
        compute_crossing_loss(model, rank, mesh["tensor"]).backward()
        if not is_attached:
            with torch.inference_mode():
                pc.sync_grads(MEAN, model, **options)
    assert_equal_on_ranks((param.grad for param in model.parameters()), mesh["data"].get_group())


@on_ranks(2, layout=("plain", "ddp", "ddp_view"))
def test_a_step_without_samples_does_not_warn_under_a_fused_optimizer(rank, n, layout):
    model, tokens = layouts.build(layout), []
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    pc.attach(MEAN, model, optimizer, weight=lambda: tokens[-1])
    for step, count in enumerate([1 + rank, 3, 0, 2]):
        tokens.append(count)
        compute_loss(model, step, rank).backward()
        assert any(param.grad.any() for param in model.parameters()) == bool(count)
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)


@on_ranks(2, pipeline=("recipes.local_sgd(2)", "recipes.diloco(2)"))
def test_outer_step_without_samples_weights_the_ranks_equally(rank, n, pipeline):
    def run(**options):
        model = build_model()
        optimizer = build_sgd(model)
        handle = pc.attach(pipeline, model, optimizer, **options)
        for step in range(3):
            optimizer.zero_grad()
            (compute_loss(model, step, rank) * (torch.nan if options else 0)).backward()
            model[0].bias.grad += rank  # as momentum would
            optimizer.step()
        handle.finish()
        return model

    assert_close(run(weight=lambda: 0), run())


@on_ranks(2)
def test_sync_grads_and_sync_params_raise_if_all_ranks_have_zero_weight(rank, n):
    model = build_model()
    compute_loss(model, 0, rank).backward()
    for call in (pc.sync_grads, pc.sync_params):
        with pytest.raises(ValueError, match="the weights of all ranks are zero"):
            call(MEAN, model, weight=0)


@on_ranks(2, layout=("plain", "ddp"))
def test_autograd_grad_does_not_call_the_weight_function(rank, n, layout):
    model, calls = layouts.build(layout), []
    pc.attach(MEAN, model, weight=lambda: calls.append(None) or 1 + rank)
    for step in range(3):
        loss = compute_loss(model, step, rank)
        torch.autograd.grad(loss, next(model.parameters()), retain_graph=True)
        loss.backward()
    assert len(calls) == 3


def test_weight_must_be_a_function_returning_a_number_and_needs_a_mean_reducer():
    model = build_model()
    with pytest.raises(TypeError, match=r"expected a function such as lambda: tokens, got 'int8'.*weights="):
        pc.attach(MEAN, model, weight="int8")
    with pytest.raises(ValueError, match="does not give every rank the mean"):
        pc.attach(pc.ring_reduce(op="sum"), model, weight=lambda: 1)
    pc.attach(MEAN, model, weight=lambda: None)
    with pytest.raises(TypeError, match="expected the function to return a number of samples, got None"):
        compute_loss(model, 0, 0).backward()
