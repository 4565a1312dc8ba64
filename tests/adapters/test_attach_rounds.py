"""Tests of DiLoCo's outer steps under `attach` with master weights, optimizer wrappers and multiple optimizers."""

import copy
import warnings
from functools import partial

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.foundation.torch_internals import count_collectives
from tests.adapters import sample_optimizers as samples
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
    flatten,
    load,
    save_on_first_rank,
    take_gan_step,
    train,
)
from tests.support.ranks import on_ranks


def list_state(optimizer, key):
    return [optimizer.state[param][key] for param in optimizer.param_groups[0]["params"]]


@on_ranks(2, 3)
def test_outer_steps_update_master_weights_in_the_optimizer_state(rank, n):
    reference = Reference(n, 3, OUTER_LR).train(range(11))
    for key, dtype, master_dtype, atol in (
        ("master_param", torch.float32, torch.float64, 1e-5),
        ("shadow", torch.float32, torch.float64, 1e-5),
        ("shadow", torch.bfloat16, torch.float32, 2e-2),
    ):
        model = build_model().to(dtype)
        optimizer = samples.MasterSGD(model, key=key, dtype=master_dtype)
        pc.attach(build_diloco(3), model, optimizer)
        train(model, optimizer, range(11))
        assert_close(model, reference.models[rank], atol)


@on_ranks(2)
def test_zero_initialized_master_weights_are_recognized_by_name(rank, n):
    model = nn.Linear(3, 1, bias=False, dtype=torch.bfloat16)
    nn.init.zeros_(model.weight)
    optimizer = samples.MasterSGD(model, key="fp32_master", dtype=torch.float32, lr=1 / 8)
    pc.attach(pc.chain(pc.local_sgd(4), MEAN), model, optimizer)
    for gradient in [1 + 2 * rank] * 4 + [0]:
        optimizer.zero_grad()
        model(torch.full((3,), gradient, dtype=torch.bfloat16)).backward()
        optimizer.step()
    assert model.weight.tolist() == [[-1.0] * 3]


ITERATES = {
    "schedule_free": (samples.ScheduleFreeSGD, "z"),
    "wrapper_without_hooks": (samples.LookaheadWithoutHooks, "slow_buffer"),
    "wrapper_that_is_no_optimizer": (samples.Lookahead, "slow_buffer"),
}


@on_ranks(2, 3, kind=ITERATES)
def test_weight_iterates_in_optimizer_state_are_updated_by_outer_steps_and_averaged_by_finish(rank, n, kind):
    (build_optimizer, key), model = ITERATES[kind], DistributedDataParallel(build_model())
    optimizer = build_optimizer(model)
    handle = pc.attach(build_diloco(3), model, optimizer)
    train(model, optimizer, range(11))
    reference = Reference(n, 3, OUTER_LR, build_optimizer=build_optimizer, moved=[key]).train(range(11))
    assert_close(model, reference.models[rank])
    assert_close(list_state(optimizer, key), list_state(reference.optimizers[rank], key))

    handle.finish()
    mean = torch.stack([flatten(list_state(each, key)) for each in reference.optimizers]).mean(0)
    assert_close(list_state(optimizer, key), [mean])
    assert_close(model, reference.run_round().models[rank])
    assert_equal_on_ranks([*model.parameters(), *list_state(optimizer, key)])


@on_ranks(2)
def test_ftrl_accumulator_is_not_synchronized(rank, n):
    model = build_model()
    optimizer = samples.FtrlLike(model)
    handle = pc.attach(build_diloco(3), model, optimizer)
    train(model, optimizer, range(8))
    handle.finish()
    reference = Reference(n, 3, OUTER_LR, build_optimizer=samples.FtrlLike).train(range(8)).run_round()
    assert_close(model, reference.models[rank])
    assert_close(list_state(optimizer, "z"), list_state(reference.optimizers[rank], "z"))


@on_ranks(2)
def test_optimizer_container_with_a_custom_state_dict_resumes_exactly(rank, n):
    def start(seed):
        model = build_model(seed)
        optimizer = samples.Container(model)
        return model, optimizer, pc.attach(build_diloco(3), model, optimizer)

    first, resumed = start(0), start(1)
    train(*first[:2], range(5))
    load(save_on_first_rank(*first), *resumed)
    for model, optimizer, _ in (first, resumed):
        train(model, optimizer, range(5, 10))
    assert_close(resumed[0], first[0], atol=0)
    assert_close(first[0], Reference(n, 3, OUTER_LR, build_optimizer=samples.Container).train(range(10)).models[rank])


@on_ranks(4)
def test_zero_redundancy_optimizer_within_nodes_resumes_exactly(rank, n):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # it uses the deprecated torch.jit
        from torch.distributed.optim import ZeroRedundancyOptimizer

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "local"))
    group = mesh["local"].get_group()

    def start(seed):
        model = DistributedDataParallel(build_model(seed), process_group=group)
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, group, lr=LR, momentum=0.5)
        return model, optimizer, pc.attach(build_diloco(3), model, optimizer, group=mesh["node"])

    def take_node_step(model, optimizer, step, node):
        optimizer.zero_grad()
        sum(compute_loss(model, step, 2 * node + local) / 2 for local in range(2)).backward()
        optimizer.step()

    first, resumed = start(0), start(1)
    train(*first[:2], range(4))
    resumed[2].load_state_dict(copy.deepcopy(first[2].state_dict(gather=False)))
    for model, optimizer, _ in (first, resumed):
        train(model, optimizer, range(4, 7))
    assert_close(resumed[0], first[0], atol=0)
    reference = Reference(2, 3, OUTER_LR, build_optimizer=lambda x: torch.optim.SGD(x.parameters(), LR, 0.5))
    assert_close(first[0], reference.train(range(7), take_node_step).models[rank // 2])


@on_ranks(2, idle_steps=(4, 5, 99))
def test_outer_steps_continue_while_only_the_first_of_two_optimizers_steps(rank, n, idle_steps):
    def build_optimizers(model):
        return [build_sgd(model[:4]), build_sgd(model[4])]

    def take_step(model, optimizers, step, rank):
        model.zero_grad()
        compute_loss(model, step, rank).backward()
        for optimizer in optimizers[: 1 + (step >= idle_steps)]:
            optimizer.step()

    model = build_model()
    optimizers = build_optimizers(model)
    pc.attach(build_diloco(4), model, optimizers)
    train(model, optimizers, range(17), take_step)
    reference = Reference(n, 4, OUTER_LR, build_optimizer=build_optimizers).train(range(17), take_step)
    assert_close(model, reference.models[rank])


@on_ranks(2, n_critic=(2, 3))
def test_diloco_counts_only_the_generator_steps_of_a_gan(rank, n, n_critic):
    model, take_step = build_gan(), partial(take_gan_step, n_critic=n_critic)
    optimizers = build_gan_optimizers(model)
    handle = pc.attach(build_diloco(4), model, optimizers)
    train(model, optimizers, range(9), take_step)
    assert handle.state["step"] == 9
    reference = Reference(n, 4, OUTER_LR, model=build_gan(), build_optimizer=build_gan_optimizers)
    assert_close(model, reference.train(range(9), take_step).models[rank])


@on_ranks(2, 3, keys=(["exp_avg_sq"], ["exp_avg", "exp_avg_sq"]))
def test_only_the_named_optimizer_state_is_averaged(rank, n, keys):
    def build_adam(model):
        return torch.optim.Adam(model.parameters(), 0.01, betas=(0.8, 0.9))

    model = build_model()
    optimizer = build_adam(model)
    handle = pc.attach(build_diloco(3), model, optimizer, optimizer_state=keys)
    train(model, optimizer, range(8))
    handle.finish()
    reference = Reference(n, 3, OUTER_LR, build_optimizer=build_adam, averaged=keys).train(range(8)).run_round()
    assert_close(model, reference.models[rank])
    for key in ("exp_avg", "exp_avg_sq"):
        assert_close(list_state(optimizer, key), list_state(reference.optimizers[rank], key))


@on_ranks(2)
def test_after_ddp_join_a_forward_pass_sends_no_more_than_under_no_sync(rank, n):
    counts = []
    for is_attached in (False, True):
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        if is_attached:
            pc.attach(pc.chain(pc.local_sgd(4), pc.ring_reduce()), model, optimizer)
        with model.no_sync():
            with model.join():
                model(torch.full((2,), rank + 1.0)).sum().backward()
                optimizer.step()
            before = count_collectives(frozenset(range(n)))
            model(torch.ones(2))
        counts.append(count_collectives(frozenset(range(n))) - before)
    assert counts[1] == counts[0]


@on_ranks(2, call=("forward", "compiled", "compiled caller", "subclass"))
def test_every_way_to_call_ddp_keeps_the_buffers_local_between_rounds(rank, n, call):
    class Subclass(torch.nn.parallel.DistributedDataParallel):
        def forward(self, x):
            assert not self.require_backward_grad_sync
            return super().forward(x)

    kind = Subclass if call == "subclass" else torch.nn.parallel.DistributedDataParallel
    ddp, graphs = kind(torch.nn.BatchNorm1d(1, momentum=0.5)), []
    optimizer = torch.optim.SGD(ddp.parameters())
    handle = pc.attach(build_diloco(4), ddp, optimizer)

    def record_graph(graph, inputs):
        graphs.append(graph)
        return graph

    forward = ddp.forward if call == "forward" else ddp
    if call.startswith("compiled"):
        ddp.module.register_forward_pre_hook(lambda module, inputs: inputs[0] * 1)  # torch's own layers are skipped
        warnings.filterwarnings("ignore", "The .grad attribute of a Tensor that is not a leaf")  # the compiler reads it
        forward = torch.compile(ddp if call == "compiled" else lambda x: ddp.forward(x) * 2, backend=record_graph)
    for _ in range(3):
        forward(torch.tensor([[-1.0], [1.0]]) + 8 * rank).sum().backward()
        optimizer.step()
    assert ddp.module.running_mean.item() == 7 * rank
    assert bool(graphs) == call.startswith("compiled")
    assert ddp.require_backward_grad_sync
    handle.finish()
    handle.remove()
