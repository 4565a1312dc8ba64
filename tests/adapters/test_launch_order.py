"""Tests that buckets are sent in the order in which backward completes them, regardless of the layers' names."""

import threading
import time
import warnings
from collections import OrderedDict
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc
from ptcollect.engine.call import arrivals, launch_order
from ptcollect.engine.distributed.transfers import Transfer
from tests.support.ranks import on_ranks

PATIENCE = 20.0  # seconds; only a failing test takes them


def assert_overlaps(model, compute_loss, reducer, *, ddp=False, check="every_step", cap="16KiB"):
    """Assert that communication overlaps backward.

    The check pauses backward at 50 % and at 80 % of the gradients, until most of those gradients have been sent.
    """
    params = [param for param in model.parameters() if param.requires_grad]
    wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.01) if ddp else model
    handle = pc.attach(pc.chain(pc.bucketize(cap), reducer), wrapped, check=check)
    for _ in range(2):  # DDP has its final buckets in the second step
        compute_loss(wrapped).backward()
    total, delivered, goals, sent = sum(param.nbytes for param in params), [], {0.5: 0.3, 0.8: 0.6}, {}

    def wait_for_traffic(param):
        delivered.append(param.nbytes)
        for share in [share for share in goals if share * total <= sum(delivered) < total and share not in sent]:
            deadline = time.monotonic() + PATIENCE
            while traffic.bytes < goals[share] * total and time.monotonic() < deadline:
                time.sleep(0.002)
            sent[share] = traffic.bytes / total

    hooks = [param.register_post_accumulate_grad_hook(wait_for_traffic) for param in params]
    with pc.traffic() as traffic:
        compute_loss(wrapped).backward()
    assert traffic.bytes == pytest.approx(total, rel=0.01)  # on two ranks
    assert all(sent[share] >= goal for share, goal in goals.items()), (type(model).__name__, reducer, ddp, sent)
    for hook in (*hooks, handle):
        hook.remove()


class LoRA(nn.Module):
    def __init__(self, base, features, outputs):
        super().__init__()
        self.base, self.lora_A, self.lora_B = base, nn.Linear(features, 8, False), nn.Linear(8, outputs, False)

    def forward(self, x):
        return self.base(x) + self.lora_B(self.lora_A(x))


def check_architectures(rank):
    """Check that communication overlaps backward in GPT-2, T5, ViT and a LoRA model.

    This function imports transformers, so tests/integrations/check_library.py runs it.
    """
    import transformers as hf

    hf.logging.set_verbosity_error()
    warnings.filterwarnings("ignore", "Grad strides")  # DDP's, about ViT's class token
    tokens, images = torch.full((1, 4), rank + 1), torch.full((1, 3, 16, 16), rank + 1.0)
    gpt2 = hf.GPT2Config(vocab_size=200, n_positions=100, n_embd=32, n_layer=8, n_head=2)
    t5 = hf.T5Config(vocab_size=200, d_model=32, d_kv=16, d_ff=64, num_layers=4, num_heads=2, decoder_start_token_id=0)
    vit = hf.ViTConfig(hidden_size=32, num_hidden_layers=8, num_attention_heads=2, intermediate_size=64)
    vit.image_size, vit.patch_size = 16, 8
    tuned = hf.GPT2LMHeadModel(gpt2).requires_grad_(False)
    for block in tuned.transformer.h:
        block.attn.c_attn = LoRA(block.attn.c_attn, 32, 96)
    cases = [
        (hf.GPT2LMHeadModel(gpt2), lambda model: model(tokens, labels=tokens).loss, "32KiB"),
        (hf.T5ForConditionalGeneration(t5), lambda model: model(tokens, labels=tokens).loss, "32KiB"),
        (hf.ViTForImageClassification(vit), lambda model: model(images).logits.sum(), "32KiB"),
        (tuned, lambda model: model(tokens, labels=tokens).loss, "4KiB"),
    ]
    for model, compute_loss, cap in cases:
        assert_overlaps(model, compute_loss, pc.all_reduce(), check="off", cap=cap)  # in program order, as on NCCL
        assert_overlaps(model, compute_loss, pc.ring_reduce(), ddp=model is not tuned, cap=cap)


class Backwards(nn.Sequential):
    def forward(self, x):
        for layer in reversed(self):
            x = layer(x)
        return x


@on_ranks(2, reducer=(pc.ring_reduce(), pc.all_reduce()), ddp=(False, True))
def test_overlap_is_independent_of_layer_names_and_registration_order(rank, n, reducer, ddp):
    model = Backwards(OrderedDict((f"layer{i}", nn.Linear(64, 64, False)) for i in range(12)))
    assert_overlaps(model, lambda model: model(torch.ones(1, 64)).sum(), reducer, ddp=ddp)


def fail_on_rank_1(tree):
    if dist.get_rank() == 1:
        raise MemoryError("out of memory")
    return tree


@on_ranks(3, reducer=(pc.ring_reduce(), pc.all_reduce()), check=("every_step", "off"))
def test_ranks_with_different_backward_orders_agree_on_one_launch_order(rank, n, reducer, check):
    names = ("abc", "cab", "bca")[rank]
    model = nn.ParameterDict([(name, torch.zeros(4)) for name in names])
    pc.attach(reducer, model, check=check)
    for step in range(9):
        model.zero_grad()
        sum(ord(name) * rank * model[name].sum() for name in names[step % 3 :] + names[: step % 3]).backward()
        assert {name: param.grad.tolist() for name, param in model.items()} == {x: [ord(x)] * 4 for x in "abc"}
        if step == 2:  # the ranks start again from the order of the names
            with pytest.raises((MemoryError, pc.PeerLostError), match="out of memory"):
                pc.chain(pc.stateless(fail_on_rank_1), pc.ring_reduce())(torch.ones(9))


@on_ranks(2)
def test_ranks_negotiate_the_bucket_order_only_in_steps_1_2_4_and_8(rank, n):
    model, counts = nn.Linear(4, 4), []
    pc.attach(pc.ring_reduce(), model)
    with mock.patch.object(launch_order, "allreduce_record", wraps=launch_order.allreduce_record) as negotiate:
        for _ in range(9):
            model(torch.ones(4)).sum().backward()
            counts.append(negotiate.call_count)
    assert counts == [1, 2, 2, 3, 3, 3, 3, 4, 4]


@on_ranks(2)
def test_ring_reduction_makes_progress_without_polling_while_backward_is_stalled(rank, n):
    model = nn.Sequential(nn.Linear(64, 64, False), nn.Linear(64, 64, False))
    pc.attach(pc.ring_reduce(), model)
    model(torch.ones(64)).sum().backward()
    sent, wait = [], Transfer.wait

    def wait_late(transfer):  # so that the call is asleep when the transfer ends
        time.sleep(0.05 * (threading.current_thread().name == "ptcollect wait"))
        wait(transfer)

    def hold_backward(_):
        deadline = time.monotonic() + PATIENCE
        while traffic.bytes < model[1].weight.nbytes and time.monotonic() < deadline:
            time.sleep(0.002)
        sent.append(traffic.bytes)

    model[0].weight.register_hook(hold_backward)
    with (
        mock.patch.object(arrivals, "_LOOK_AGAIN", 10 * PATIENCE),  # polling would hide a missing wake-up
        mock.patch.multiple(Transfer, wait=wait_late, is_done=lambda _: False),
        pc.traffic() as traffic,
    ):
        model(torch.ones(64)).sum().backward()
    assert sent == [model[1].weight.nbytes]  # both rounds of the ring


@pytest.mark.parametrize("layer", ["h.{}", "h{}", "0.body.{}", "{}.dense"])
def test_an_embedding_shares_no_bucket_with_a_stack_of_layers(layer):
    first = "1." if layer.startswith("{") else "0." if layer.startswith("0") else ""
    stack = "0." if layer.startswith("{") else ""
    leaves = {f"{stack}{layer.format(i)}.weight": torch.zeros(25) for i in range(9)} | {f"{first}wte": torch.ones(25)}
    buckets, _ = pc.bucketize(400).pack(leaves)
    assert sorted((len(bucket), int(bucket.sum())) for bucket in buckets.values()) == [
        (25, 0),
        (25, 25),
        (100, 0),
        (100, 0),
    ]


def test_small_leaves_of_another_dtype_share_one_bucket_across_layers():
    weights = {f"h.{i}.{name}": torch.zeros(40) for i in range(4) for name in "ab"}
    norms = {f"h.{i}.norm": torch.zeros(1, dtype=torch.float64) for i in range(4)}
    buckets, _ = pc.bucketize(400).pack(weights | norms)
    assert sorted(map(len, buckets.values())) == [4, 80, 80, 80, 80]
