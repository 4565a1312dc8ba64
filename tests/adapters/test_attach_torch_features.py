"""`attach` with less common features of torch: special modules, optimizers and modes."""

import copy
import io
import warnings
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.adapters.replicas import (
    LR,
    MEAN,
    OUTER_LR,
    Reference,
    assert_close,
    assert_equal_on_ranks,
    build_diloco,
    build_gan,
    build_gan_optimizers,
    build_model,
    build_sgd,
    compute_loss,
    load,
    make_batch,
    save_on_first_rank,
    take_gan_step,
    train,
)
from tests.adapters.sample_optimizers import ScheduleFreeSGD
from tests.support.platforms import needs_torchscript
from tests.support.ranks import on_ranks


@on_ranks(2)
def test_uninitialized_lazy_module_is_rejected_for_gradient_sync_but_trains_under_diloco(rank, n):
    model = build_model()
    model[0] = nn.LazyLinear(5)
    optimizer = build_sgd(model)
    reference = Reference(n, 3, OUTER_LR)
    with pytest.raises(pc.PipelineError, match=r"'0.weight' is not initialized yet; as for DDP, run a forward pass"):
        pc.attach(MEAN, model, optimizer)
    pc.attach(build_diloco(3), model, optimizer)
    torch.manual_seed(0)  # the lazy layer draws the values of the reference's first layer
    model(make_batch(model[2], 0, 0))
    train(model, optimizer, range(7))
    assert_close(model, reference.train(range(7)).models[rank])


@needs_torchscript
@on_ranks(2, scripted=("model", "layer"))
def test_torchscript_modules_match_the_diloco_reference(rank, n, scripted):
    model = build_model()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*torch.jit.* is (deprecated|not supported in Python)")
        model[2] = torch.jit.script(model[2])
        model = torch.jit.script(model) if scripted == "model" else model
    optimizer = build_sgd(model)
    pc.attach(build_diloco(3), model, optimizer)
    train(model, optimizer, range(7))
    assert_close(model, Reference(n, 3, OUTER_LR).train(range(7)).models[rank])


@on_ranks(2, kind=("gradients", "diloco"))
def test_a_pickled_model_does_not_need_ptcollect(rank, n, kind):
    model = build_model()
    optimizer = build_sgd(model)
    pc.attach(MEAN if kind == "gradients" else build_diloco(3), model, optimizer)
    train(model, optimizer, range(4))
    torch.save(model, file := io.BytesIO())
    assert b"ptcollect." not in file.getvalue()


@on_ranks(2)
def test_embedding_with_max_norm_matches_the_local_sgd_reference(rank, n):
    def take_step(model, optimizer, step, rank):
        model.zero_grad()
        for index in range(8):
            generator = torch.Generator().manual_seed(100 * step + 10 * index + rank)
            model(torch.randint(60, (8,), generator=generator)).square().mean().backward()
        optimizer.step()

    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(60, 4, max_norm=1.0), nn.Linear(4, 4, bias=False))
    optimizer = build_sgd(model)
    reference = Reference(n, 4, model=model)
    pc.attach(pc.chain(pc.local_sgd(4), MEAN), model, optimizer)
    train(model, optimizer, range(9), take_step)
    assert_close(model, reference.train(range(9), take_step).models[rank])


@on_ranks(2)
def test_asgd_running_average_is_not_treated_as_master_weights(rank, n):
    def build_optimizer(model):
        return torch.optim.ASGD(model.parameters(), LR, lambd=0, t0=4)

    model = build_model()
    optimizer = build_optimizer(model)
    pc.attach(build_diloco(3), model, optimizer)
    train(model, optimizer, range(12))
    reference = Reference(n, 3, OUTER_LR, build_optimizer=build_optimizer).train(range(12))
    assert_close(*([state["ax"] for state in each.state.values()] for each in (optimizer, reference.optimizers[rank])))


@on_ranks(2, order=(1, -1))
def test_optimizers_stepping_in_backward_match_the_diloco_reference(rank, n, order):
    model = build_model()
    optimizers = {param: torch.optim.SGD([param], LR) for param in model.parameters()}

    def update(param):
        optimizers[param].step()
        optimizers[param].zero_grad()

    for param in model.parameters():
        param.register_post_accumulate_grad_hook(update)
    pc.attach(build_diloco(3), model, list(optimizers.values())[::order])
    for step in range(7):
        compute_loss(model, step, rank).backward()
    assert_close(model, Reference(n, 3, OUTER_LR).train(range(7)).models[rank])


class DelegatingSGD(torch.optim.SGD):
    def step(self):
        super().step()


@on_ranks(2)
def test_compiled_optimizer_step_that_calls_super_matches_the_reference(rank, n):
    model = DistributedDataParallel(build_model())
    build_sgd(model)  # the step of the base class now runs hooks too
    optimizer = DelegatingSGD(model.parameters(), LR)
    pc.attach(MEAN, model, optimizer)
    warnings.filterwarnings("ignore", ".*torch.jit.script_method", DeprecationWarning)  # from the compiler's imports

    @torch.compile(backend="eager")
    def step_compiled():
        optimizer.step()

    for step in range(3):
        model.zero_grad()
        compute_loss(model, step, rank).backward()
        step_compiled()
    assert_close(model, Reference(n).train(range(3)).models[rank])


@on_ranks(2)
def test_resume_matches_the_reference_when_attach_gets_only_one_of_two_optimizers(rank, n):
    def start():
        model = build_gan()
        optimizers = build_gan_optimizers(model)
        return model, optimizers, pc.attach(build_diloco(4), model, optimizers[1])

    first, resumed = start(), start()
    train(*first[:2], range(6), take_gan_step)
    load(save_on_first_rank(first[0], *first[1], first[2]), resumed[0], *resumed[1], resumed[2])
    train(*resumed[:2], range(6, 13), take_gan_step)
    reference = Reference(n, 4, OUTER_LR, model=build_gan(), build_optimizer=build_gan_optimizers)
    assert_close(resumed[0], reference.train(range(13), take_gan_step).models[rank])


@on_ranks(2)
def test_diloco_counts_only_generator_steps_after_startup_with_five_critic_steps_per_iteration(rank, n):
    model = build_gan()
    optimizers = build_gan_optimizers(model)
    handle = pc.attach(build_diloco(4), model, optimizers)
    function = partial(take_gan_step, n_critic=5)
    train(model, optimizers, range(2), function)
    before = handle.state["step"]
    train(model, optimizers, range(2, 12), function)
    assert handle.state["step"] == before + 10


@on_ranks(2)
def test_averaged_context_also_averages_the_schedule_free_iterate(rank, n):
    model = build_model()
    optimizer = ScheduleFreeSGD(model)
    handle = pc.attach(build_diloco(3), model, optimizer)
    train(model, optimizer, range(5))
    reference = Reference(n, 3, OUTER_LR, build_optimizer=ScheduleFreeSGD, moved=["z"]).train(range(5))
    iterates = [[state["z"] for state in each.state.values()] for each in reference.optimizers]
    with handle.averaged():
        means = [torch.stack(values).mean(0) for values in zip(*iterates, strict=True)]
        assert_close([state["z"] for state in optimizer.state.values()], means)
    assert_close([state["z"] for state in optimizer.state.values()], iterates[rank])


@on_ranks(2, steps=(3, 5), is_saved=(False, True))
def test_optimizer_eval_inside_the_averaged_context_does_not_alter_training(rank, n, steps, is_saved):
    """Calling a schedule-free optimizer's ``eval()`` inside ``handle.averaged()`` does not change later training.

    The Hugging Face Trainer makes this call, and only calls ``optimizer.train()`` at the next step.
    """

    def start():
        model = build_model()
        optimizer = ScheduleFreeSGD(model)
        return model, optimizer, pc.attach(build_diloco(3), model, optimizer)

    run, twin = start(), start()
    for each in (run, twin):
        train(*each[:2], range(steps))
    twin[1].eval()
    with run[2].averaged():
        run[1].eval()
        saved = save_on_first_rank(*run) if is_saved else None
        assert_equal_on_ranks(run[0])
    if is_saved:
        load(saved, *(run := start()))
    assert_close(run[0], twin[0], atol=0)
    for each in (run, twin):
        each[1].train()
        train(*each[:2], range(steps, 8))
    assert_close(run[0], twin[0], atol=0)


@on_ranks(2, average=("averaged", "finish"))
def test_temporary_weight_swap_after_averaging_does_not_warn(rank, n, average):
    model = build_model()
    optimizer = build_sgd(model)
    handle = pc.attach(pc.chain(pc.local_sgd(4), MEAN), model, optimizer)
    train(model, optimizer, range(6))
    reference = Reference(n, 4).train(range(6))
    if average == "averaged":
        with handle.averaged():
            model.state_dict()
    else:
        model.state_dict()
        handle.finish()
        reference.run_round()
    own = copy.deepcopy(model.state_dict())
    model.load_state_dict(build_model(seed=1).state_dict())
    model.load_state_dict(own)
    train(model, optimizer, range(6, 9))
    assert_close(model, reference.train(range(6, 9)).models[rank])


@on_ranks(2)
def test_ddp_trains_correctly_after_removing_the_handle_in_inference_mode(rank, n):
    model = DistributedDataParallel(build_model())
    optimizer = build_sgd(model)
    handle = pc.attach(MEAN, model, optimizer)
    train(model, optimizer, range(3))
    with torch.inference_mode():
        handle.remove()
    train(model, optimizer, range(3, 6))
    assert_close(model, Reference(n).train(range(6)).models[rank])
