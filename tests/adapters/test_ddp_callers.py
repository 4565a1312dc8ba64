"""Tests of how the hook infers parameter names and group from DDP, and of hook wrappers that wait on its futures."""

import copy
import gc
import weakref
from collections import OrderedDict
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._composable import replicate
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.support import oracle
from tests.support.ddp_and_loop import batch
from tests.support.ranks import in_turn, on_ranks

MEAN = pc.chain(pc.bucketize(), pc.ring_reduce())
NAMED_MEAN = pc.partition({"*": MEAN})  # a hook without a module needs the names for it
BY_NAME = pc.partition({"*bias": MEAN, "*": pc.chain(pc.compress("sign"), pc.all_gather_avg())})
CLIPPED = pc.chain(MEAN, pc.clip_by_global_norm(0.1))
FEEDBACK = pc.chain(pc.error_feedback(), pc.compress("int4"), pc.all_to_all_avg())  # each leaf is encoded alone
SMALL = {"bucket_cap_mb": 1e-4}


def build_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(9, 11), nn.Linear(11, 7), nn.Linear(7, 5))


def compute_loss(model, step, rank):
    return model(batch(step, rank, 4, 9)).square().mean()


def read_gradients(model):
    return {name.removeprefix("module."): p.grad for name, p in model.named_parameters() if p.grad is not None}


def compare_with_update(model, twin, pipeline, steps=3, state=None, factor=lambda step: 1.0, group=None):
    """Assert that the DDP hook on `model` gives bitwise the same gradients as calling `pipeline.update` directly.

    `twin` is an unsynchronized copy of the model that supplies the local gradients. Return the final pipeline state.
    """
    for step in range(steps):
        for each in (model, twin):
            each.zero_grad()
            hook = [*each.parameters()][2].register_hook(lambda grad, step=step: grad * factor(step))
            compute_loss(each, step, dist.get_rank()).backward()
            hook.remove()
        expected, state = pipeline.update(read_gradients(twin), state, group=group)
        torch.testing.assert_close(read_gradients(model), expected, rtol=0, atol=0, equal_nan=True)
    return state


@on_ranks(2, kind=("ddp", "copy", "replicate", "frozen", "frozen later", "static"), clips=in_turn([False, True]))
def test_hook_without_a_module_matches_pipeline_update(rank, n, kind, clips):
    pipeline = pc.chain(BY_NAME, pc.clip_by_global_norm(0.1)) if clips else BY_NAME
    model, twin = build_model(), build_model()
    for each in (model, twin):
        each[0].weight.requires_grad_(kind not in ("frozen", "static"))
    options = {"find_unused_parameters": kind == "frozen later", "static_graph": kind == "static", **SMALL}
    model = replicate(model, **SMALL) if kind == "replicate" else DistributedDataParallel(model, **options)
    model = copy.deepcopy(model) if kind == "copy" else model
    for each in (model, twin) if kind == "frozen later" else ():
        next(each.parameters()).requires_grad_(False)
    model.register_comm_hook(None, pc.as_ddp_hook(pipeline))
    compare_with_update(model, twin, pipeline)


@on_ranks(2, unused=(False, True))
def test_hook_without_a_module_makes_one_call_in_a_pass(rank, n, unused):
    def measure_last_step(has_module):
        model = DistributedDataParallel(build_model(), find_unused_parameters=unused and not has_module, **SMALL)
        model.register_comm_hook(None, pc.as_ddp_hook("sqrt8", model if has_module else None))
        for step in range(3):
            compute_loss(model, step, rank).backward()
        with pc.traffic() as sent:
            compute_loss(model, 3, rank).backward()
        return sent.agreement_bytes, sent.rounds

    assert measure_last_step(has_module=False) == measure_last_step(has_module=True)


class Tagged(nn.Parameter):
    pass


def wrap_unusual_model(kind, rank):
    """Return the DDP modules that take turns in a program which plain DDP trains."""
    model = build_model()
    if kind == "names differ":
        model = nn.Sequential(OrderedDict((f"rank{rank}_{index}", layer) for index, layer in enumerate(model)))
    if kind == "tensor parallel":
        mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("dp", "tp"))
        parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "1": RowwiseParallel()})
        return [DistributedDataParallel(model, device_mesh=mesh["dp"], **SMALL)]
    if kind == "call in backward":
        model[0].register_forward_hook(lambda module, _, output: pc.all_gather(output).flatten(0, 1))
    if kind == "shared layers":
        other = nn.Sequential(build_model()[0], *model[1:])
        return [DistributedDataParallel(each, **SMALL) for each in (model, other)][::-1]
    if kind == "frozen subclass":
        model[0].weight = Tagged(model[0].weight.data)
    if kind == "ignored":  # DDP delivers this one nevertheless
        model.register_parameter("scale", nn.Parameter(torch.ones(5)))
        model.register_forward_hook(lambda module, _, output: output * module.scale)
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["scale"])
    model[0].requires_grad_(kind != "unfrozen on one rank")
    options = {"bucket_cap_mb": 0} if kind == "no cap" else SMALL
    ddp = DistributedDataParallel(model, find_unused_parameters=kind in ("frozen subclass", "dropped layer"), **options)
    if kind == "frozen subclass":
        model[0].requires_grad_(False)
    if kind == "unfrozen on one rank":
        model[0].requires_grad_(rank == 0)
    if kind == "dropped layer":
        model[2] = nn.Identity()
    return [ddp]


UNUSUAL_PARAMETERS = "names differ", "frozen subclass", "dropped layer", "ignored", "unfrozen on one rank"


@on_ranks(2, kind=(*UNUSUAL_PARAMETERS, "tensor parallel", "call in backward", "shared layers", "no cap"))
def test_hook_without_a_module_averages_whatever_plain_ddp_averages(rank, n, kind):
    def collect_gradients(hook):
        ddps, gradients = wrap_unusual_model(kind, rank), []
        for ddp in ddps if hook else ():
            ddp.register_comm_hook(None, hook)
        params = [param for ddp in ddps for param in ddp.parameters()]
        for step in range(8):
            for param in params:
                param.grad = None
            compute_loss(ddps[step % len(ddps)], step, rank).backward()
            gradients += [param.grad for param in params]
        return gradients

    torch.testing.assert_close(collect_gradients(pc.as_ddp_hook(pc.ring_reduce())), collect_gradients(None))


class Probed(nn.Module):
    """A model with a probe on its detached features, so that each of its two losses has its own parameters."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body, self.probe = (nn.Sequential(*(nn.Linear(16, 16) for _ in range(3))) for _ in range(2))

    def forward(self, x):
        features = self.body(x)
        return self.probe(features.detach()).square().sum(), features.square().sum()


@on_ranks(2, adapter=("hook", "hook with a module", "attach"), is_clipped=(False, True))
def test_a_backward_call_for_each_loss_of_one_forward_pass_is_one_step(rank, n, adapter, is_clipped):
    stock, ddp = (DistributedDataParallel(Probed(), **SMALL) for _ in range(2))
    pipeline = CLIPPED if is_clipped else MEAN
    if adapter == "attach":
        pc.attach(pipeline, ddp)
    else:
        ddp.register_comm_hook(None, pc.as_ddp_hook(pipeline, None if adapter == "hook" else ddp))
    for step in range(5):
        for model in (stock, ddp):
            model.zero_grad()
            for loss in model(batch(step, rank, 4, 16)):
                loss.backward()
        if is_clipped:
            nn.utils.clip_grad_norm_(stock.parameters(), 0.1)
        torch.testing.assert_close([x.grad for x in ddp.parameters()], [x.grad for x in stock.parameters()])


@on_ranks(2)
def test_hook_without_a_module_averages_a_written_gradient_in_a_bucket_view(rank, n):
    model = build_model()
    model[0].spare = nn.Parameter(torch.zeros(3))
    ddp = DistributedDataParallel(model, find_unused_parameters=True, gradient_as_bucket_view=True, **SMALL)
    ddp.register_comm_hook(None, pc.as_ddp_hook(MEAN))
    model[0].spare.grad = torch.zeros(3)
    for step in range(3):
        model[0].spare.grad.fill_(rank + 1.0)
        compute_loss(ddp, step, rank).backward()
        assert model[0].spare.grad.tolist() == [1.5] * 3


@on_ranks(2)
def test_hook_runs_per_bucket_or_raises_if_the_ddp_module_cannot_be_found(rank, n):
    by_leaf = pc.chain(pc.bucketize(1), pc.compress("sign"), pc.all_gather_avg())
    with mock.patch("ptcollect.adapters.ddp.binding.find_callers", return_value=[]):
        ddp = DistributedDataParallel(build_model(), **SMALL)
        ddp.register_comm_hook(None, pc.as_ddp_hook(by_leaf))
        compare_with_update(ddp, build_model(), by_leaf)
        for pipeline in (BY_NAME, CLIPPED):
            ddp = DistributedDataParallel(build_model())
            ddp.register_comm_hook(None, pc.as_ddp_hook(pipeline))
            with pytest.raises(pc.PipelineError, match=r"cannot find the DDP module.*as_ddp_hook\(pipeline, module\)"):
                compute_loss(ddp, 0, rank).backward()


@on_ranks(2)
def test_an_elementwise_pipeline_runs_on_the_buckets_of_ddp(rank, n):
    ddp = DistributedDataParallel(build_model())
    hook = pc.as_ddp_hook(pc.all_gather_avg())
    ddp.register_comm_hook(None, wrap(hook, "wait_all" if rank else "then"))
    compare_with_update(ddp, build_model(), pc.all_gather_avg())
    with pc.traffic() as traffic:
        compute_loss(ddp, 0, rank).backward()
    assert traffic.messages == 1  # and not one for each parameter


@on_ranks(2, how=("wait_all", "second"))
def test_hook_wrapper_can_wait_on_any_bucket_if_the_pipeline_needs_no_parameter_names(rank, n, how):
    by_leaf = pc.chain(pc.bucketize(1), pc.compress("int8"), pc.average())
    ddp = DistributedDataParallel(build_model(), **SMALL)
    ddp.register_comm_hook(None, wrap(pc.as_ddp_hook(by_leaf), how))
    compare_with_update(ddp, build_model(), by_leaf)


@on_ranks(2)
def test_partition_rule_that_matches_no_parameter_warns(rank, n):
    ddp = DistributedDataParallel(build_model())
    ddp.register_comm_hook(None, pc.as_ddp_hook(pc.partition({"bias": MEAN, "*": MEAN})))
    with pytest.warns(UserWarning, match=r"the rule 'bias' is never used.*write '\*.bias'"):
        compute_loss(ddp, 0, rank).backward()


class Terms(nn.Module):
    def __init__(self):
        super().__init__()
        self.terms = nn.ParameterList(torch.zeros(40) for _ in range(3))

    def forward(self):
        return [term * 1 for term in self.terms]


def backward_in_turns(ddps, rank):
    outputs = list(zip(*[ddp() for ddp in ddps], strict=True))
    for index, terms in enumerate(outputs):
        for term in terms:
            term.grad_fn._set_sequence_nr(10**9 + index)  # the buckets of the modules take turns
    (sum(term.sum() for terms in outputs for term in terms) * rank).backward()


def make_pair(rank):
    return [dist.new_group([0, 1]), dist.new_group([2, 3])][rank // 2]


@on_ranks(4, pipeline=(MEAN, NAMED_MEAN), own_group=(False, True), waits=in_turn([False, True]))
def test_one_hook_serves_two_modules_in_one_backward_pass(rank, n, pipeline, own_group, waits):
    hook, groups = pc.as_ddp_hook(pipeline), [None, make_pair(rank) if own_group else None]
    ddps = [DistributedDataParallel(Terms(), process_group=group, **SMALL) for group in groups]
    for ddp in ddps:
        ddp.register_comm_hook(None, wrap(hook, "wait") if waits else hook)
    for _ in range(3):
        backward_in_turns(ddps, rank)
        for ddp, mean in zip(ddps, [1.5, rank // 2 * 2 + 0.5 if own_group else 1.5], strict=True):
            assert all(param.grad.eq(mean).all() for param in ddp.parameters())
            ddp.zero_grad()
    reference = weakref.ref(ddps[0])
    del ddps, ddp
    gc.collect()
    assert reference() is None


@on_ranks(4, given=(False, True))
def test_hook_uses_the_new_group_when_the_model_is_rewrapped_in_ddp(rank, n, given):
    model, pair = build_model(), make_pair(rank)
    hook = pc.as_ddp_hook(BY_NAME, model if given else None)
    for group in (None, pair):
        ddp = DistributedDataParallel(model, process_group=group, **SMALL)
        ddp.register_comm_hook(None, hook)
        compare_with_update(ddp, build_model(), BY_NAME, group=group)
    other = DistributedDataParallel(model)
    other.register_comm_hook(None, hook)
    with pytest.raises(pc.PipelineError, match=r"one process group for its parameters.*group=ddp.process_group"):
        compute_loss(other, 0, rank).backward()


def wrap(hook, how):
    futures = []

    def wrapper(state, bucket):
        if bucket.index() == 0:
            futures.clear()
        elif how == "previous":
            futures[-1].wait()
        future = hook(state, bucket)
        futures.append(future := future.then(lambda done: done.value()) if how.startswith("then") else future)
        if how.endswith("wait") or (how == "second" and bucket.index() == 1) or (how == "first" and not bucket.index()):
            future.wait()
        elif how == "wait_all":
            torch.futures.wait_all([future])
        return future

    return wrapper


def hook_up(pipeline, how, **options):
    ddp = DistributedDataParallel(build_model(), **SMALL, **options)
    hook = pc.as_ddp_hook(pipeline, ddp)
    ddp.register_comm_hook(None, wrap(hook, how))
    return ddp, hook


STATEFUL = {
    "feedback": FEEDBACK,
    "zeros": pc.chain(pc.skip_nonfinite(zeros=True), FEEDBACK),
    "piecewise": pc.piecewise({0: pc.ring_reduce(), 1: FEEDBACK, 4: pc.ring_reduce()}),
}


@on_ranks(2, how=("wait", "then, wait", "previous", "first", "then"), name=STATEFUL, unused=in_turn([False, True]))
def test_hook_wrapper_that_waits_on_futures_gives_the_same_gradients_and_state(rank, n, how, name, unused):
    ddp, hook = hook_up(STATEFUL[name], how, find_unused_parameters=unused)
    twin = build_model()
    overflow = lambda step: torch.inf if (step, rank) == (2, 1) else 1.0  # noqa: E731
    state = compare_with_update(ddp, twin, STATEFUL[name], 6, STATEFUL[name].init(twin), overflow)
    oracle.same_state(hook.state, state, "state")
    assert (hook.steps, hook.metrics()["skipped"]) == (6, 1)


@on_ranks(2)
def test_hook_wrapper_can_wait_on_futures_inside_ddp_join(rank, n):
    def run(how):
        ddp, hook = hook_up(FEEDBACK, how)
        with ddp.join():
            for step in range(3 + rank):
                ddp.zero_grad()
                compute_loss(ddp, step, rank).backward()
        return read_gradients(ddp), hook.state

    torch.testing.assert_close(run("wait"), run("then"), rtol=0, atol=0)


@on_ranks(2, case=((CLIPPED, "wait", "needs the gradients of all"), (MEAN, "second", "first bucket was not waited")))
def test_waiting_on_a_future_that_needs_later_buckets_raises(rank, n, case):
    ddp, _ = hook_up(*case[:2])
    compute_loss(ddp, 0, rank).backward()  # the first pass has one bucket
    with pytest.raises(pc.PipelineError, match=rf"{case[2]}.*future.then"):
        compute_loss(ddp, 1, rank).backward()


@on_ranks(2)
def test_waiting_on_a_future_queued_behind_another_module_raises(rank, n):
    hook, ddps = pc.as_ddp_hook(NAMED_MEAN), [DistributedDataParallel(Terms(), **SMALL) for _ in range(2)]
    for ddp, each in zip(ddps, (hook, wrap(hook, "wait")), strict=True):
        ddp.register_comm_hook(None, each)
        backward_in_turns([ddp], rank)
    with pytest.raises(pc.PipelineError, match=r"another module's pipeline call .* is waiting for backward"):
        backward_in_turns(ddps, rank)


@on_ranks(2, change=("add", "unfreeze"), given=(False, True), unused=in_turn([False, True]))
def test_the_step_names_a_parameter_added_or_unfrozen_after_ddp_was_built(rank, n, change, given, unused):
    model = build_model()
    model[1].bias.requires_grad_(change == "add")
    ddp = DistributedDataParallel(model, find_unused_parameters=unused)
    model.append(nn.PReLU()) if change == "add" else model[1].bias.requires_grad_()
    ddp.register_comm_hook(None, pc.as_ddp_hook(MEAN, ddp if given else None))
    compute_loss(ddp, 0, rank).backward()
    with pytest.raises(pc.TreeMismatchError, match="'3.weight'" if change == "add" else "'1.bias'"):
        torch.optim.SGD(model.parameters(), lr=0.1).step()


@on_ranks(2, 3)
def test_all_ranks_raise_if_only_one_waits_on_the_hook_future(rank, n):
    ddp, hook = hook_up(FEEDBACK, "then" if rank else "wait")
    compute_loss(ddp, 0, rank).backward()
    for step in range(2):
        with pytest.raises(pc.TreeMismatchError, match="leaf" if rank else "either all ranks or none must"):
            compute_loss(ddp, step, rank).backward()
    assert hook.state["step"] == 1


@on_ranks(2)
def test_wait_all_on_the_hook_future_times_out_and_suggests_future_wait(rank, n):
    ddp, _ = hook_up(MEAN, "wait_all")
    compute_loss(ddp, 0, rank).backward()
    short = [mock.Mock(timeout=timedelta(seconds=0.1))]
    advice = r"must call future.wait\(\), and not torch.futures.wait_all"
    with (
        mock.patch("ptcollect.adapters.ddp.waited_pass.members_of", return_value=short),
        pytest.raises(pc.PipelineError, match=advice),
    ):
        compute_loss(ddp, 1, rank).backward()


@on_ranks(2)
def test_an_error_in_a_callback_is_raised_by_backward(rank, n):
    ddp, hook = DistributedDataParallel(build_model(), **SMALL), pc.as_ddp_hook(NAMED_MEAN)
    ddp.register_comm_hook(None, lambda state, bucket: hook(state, bucket).then(lambda _: {}["no key"]))
    for step in range(2):
        with pytest.raises((KeyError, RuntimeError), match="no key"):
            compute_loss(ddp, step, rank).backward()


@on_ranks(2, pipeline=(MEAN, NAMED_MEAN), view=(False, True))
def test_torch_fp16_compress_wrapper_gives_the_mean_of_fp16_gradients(rank, n, pipeline, view):
    ddp, twin = DistributedDataParallel(build_model(), gradient_as_bucket_view=view, **SMALL), build_model()
    ddp.register_comm_hook(None, fp16_compress_wrapper(pc.as_ddp_hook(pipeline)))
    for step in range(3):
        for each in (ddp, twin):
            each.zero_grad()
            compute_loss(each, step, rank).backward()
        expected = MEAN({name: grad.half() for name, grad in read_gradients(twin).items()})
        torch.testing.assert_close(read_gradients(ddp), expected, rtol=0, atol=0, check_dtype=False)


class Sums(nn.Module):
    """A model in which the gradient of parameter i equals row i of the input."""

    def __init__(self):
        super().__init__()
        self.rows = nn.ParameterList(torch.zeros(20) for _ in range(10))

    def forward(self, x):
        return (torch.stack(list(self.rows)) * x).sum()


@pc.reducer
async def gathered_avg(x, comm):
    packets = (await comm.all_gather(comm.encode(x).data)).chunk(comm.size)
    return sum(comm.decode(pc.Packet(data, len(x))) for data in packets) / comm.size


@pc.reducer(transpose="self")
async def padded_avg(x, comm):
    return await gathered_avg.function(x, comm)


@on_ranks(2, case=((pc.ring_reduce(), 2), (gathered_avg(), 10), (padded_avg(), 1)))
def test_ddp_bucket_is_sent_whole_only_if_parameters_keep_separate_quantization_scales(rank, n, case):
    reducer, messages = case
    ddp = nn.parallel.DistributedDataParallel(Sums())
    ddp.register_comm_hook(None, pc.as_ddp_hook(pc.chain(pc.compress("int8"), reducer)))
    x = torch.outer(1000.0 ** -torch.arange(10), torch.linspace(1, 2, 20))
    with pc.traffic() as sent:
        ddp((1 + rank) * x).backward()
    assert sent.messages == messages
    torch.testing.assert_close(torch.stack([row.grad for row in ddp.module.rows]), 1.5 * x, rtol=0.02, atol=0)


@on_ranks(2)
def test_a_topk_hook_without_its_module_selects_from_each_parameter_or_raises(rank, n):
    topk = pc.chain(pc.compress(pc.codecs.topk(0.25)), pc.all_gather_avg())
    with pytest.raises(pc.PipelineError, match=r"might never train; omit bucketize\(\)"):
        pc.as_ddp_hook(pc.chain(pc.bucketize(), topk))
    ddp = DistributedDataParallel(Sums())
    ddp.register_comm_hook(None, pc.as_ddp_hook(topk))
    x = torch.outer(10.0 ** -torch.arange(10), torch.linspace(1, 2, 20))
    ddp(x * (1 + rank)).backward()
    expected = 1.5 * x * (torch.arange(20) >= 15)
    torch.testing.assert_close(torch.stack([row.grad for row in ddp.module.rows]), expected, rtol=0.01, atol=0)


@on_ranks(2)
def test_the_copy_of_an_attached_ddp_module_can_be_attached_and_released(rank, n):
    original, plain = DistributedDataParallel(build_model()), DistributedDataParallel(build_model())
    pc.attach(FEEDBACK, original)
    ddp = copy.deepcopy(original)
    pc.attach(FEEDBACK, ddp).remove()
    for model in (ddp, plain):
        compute_loss(model, 0, rank).backward()
    torch.testing.assert_close(read_gradients(ddp), read_gradients(plain))
