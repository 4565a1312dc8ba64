"""DiLoCo on distilbert/distilgpt2 between two sites, with torchft and with `pc.rounds`; a section of `long_links`.

Every contender is fault-tolerant, starts from the same weights, and uses the same data and optimizers. A round is
timed from a barrier after the last local step until both sites have applied the outer step, so it includes the quorum.
torchft connects in its first round, and `pc.rounds` in an initial round that counts as setup: compare later rounds.
"""

from __future__ import annotations

import hashlib
import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from itertools import cycle, islice
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import ptcollect as pc
from benchmarks.convergence.finetune import evaluate, load_model, load_sequences
from benchmarks.harness.hooks import reduce_max

LOCAL_STEPS, BATCH_SIZE = 4, 2
OUTER_LR, OUTER_MOMENTUM = 0.7, 0.5
LIGHTHOUSE_PORT = 29510
TIMEOUT_SECONDS = 1500  # for one round


@contextmanager
def use_torchft(
    model: nn.Module, optimizer: torch.optim.Optimizer, lighthouse: str, *, connections: int
) -> Iterator[Callable[[], None]]:
    """Start torchft's DiLoCo, and yield a no-op wait function, because its outer steps block in `optimizer.step`.

    With one connection, all parameters share one bucket. With more, each parameter has its own all-reduce, because
    gloo opens a connection for each entry of GLOO_SOCKET_IFNAME and assigns whole collectives to them in turn.
    """
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    os.environ["GLOO_SOCKET_IFNAME"] = ",".join([os.environ["GLOO_SOCKET_IFNAME"]] * connections)
    with socket.socket(type=socket.SOCK_DGRAM) as probe:  # network namespaces have no host names
        probe.connect((os.environ["MASTER_ADDR"], LIGHTHOUSE_PORT))
        host = probe.getsockname()[0]
    store, timeout = dist.TCPStore(host, 0, is_master=True), timedelta(seconds=TIMEOUT_SECONDS)
    site = {"rank": 0, "world_size": 1, "hostname": host, "store_addr": host, "store_port": store.port}
    options = {"use_async_quorum": False, "init_sync": False, "timeout": timeout, "quorum_timeout": timeout}
    options |= {"min_replica_size": 2, "max_retries": 0, "lighthouse_addr": lighthouse}  # a failed round raises
    manager = Manager(ProcessGroupGloo(timeout), model.load_state_dict, model.state_dict, **site, **options)
    outer = torch.optim.SGD(model.parameters(), OUTER_LR, OUTER_MOMENTUM, nesterov=True, fused=True)
    with DiLoCo(manager, [model], optimizer, outer, LOCAL_STEPS, use_bucketization=connections == 1):
        yield lambda: None
    manager.shutdown()


@contextmanager
def use_rounds(
    model: nn.Module, _: torch.optim.Optimizer, lighthouse: str, *, pipeline: pc.Pipeline
) -> Iterator[Callable[[], None]]:
    """Start `pc.rounds` with an authentication token, and yield a function that runs one outer step and waits for it.

    Real training would overlap the outer step with compute.
    """
    events: list[str] = []

    def record_event(event: dict[str, Any]) -> None:
        if event["event"] == "failed":
            raise RuntimeError(f"ptcollect's round failed: {event}")
        events.append(event["event"])

    def finish_round() -> None:
        events.clear()
        rounds.step(weight=1)
        while "round" not in events:
            time.sleep(0.01)
            rounds.step(weight=0)

    crew, site = pc.lighthouse(lighthouse, token="benchmark", timeout=TIMEOUT_SECONDS), dist.new_subgroups(1)[0]
    rounds = pc.rounds(pipeline, model, crew, every=0, island=site, new=True, log=record_event)
    yield finish_round
    model.load_state_dict(rounds.state["diloco"]["anchor"], strict=False)  # the global parameters
    rounds.close()


_OUTER_STEP = pc.diloco(1, outer=pc.nesterov(OUTER_LR, momentum=OUTER_MOMENTUM))
CONTENDERS = {
    "torchft": partial(use_torchft, connections=1),
    "torchft_16": partial(use_torchft, connections=16),
    "float32": partial(use_rounds, pipeline=pc.chain(_OUTER_STEP, pc.bucketize(), pc.ring_reduce())),
    "int8": partial(use_rounds, pipeline=pc.recipes.diloco(1, lr=OUTER_LR, momentum=OUTER_MOMENTUM)),
}


def project_update(update: Tensor) -> list[float]:
    """Return 64 fixed random projections, from which the distance between the updates of two runs is estimated."""
    generator = torch.Generator().manual_seed(0)
    return [(part * torch.randn(len(part), generator=generator)).double().sum().item() for part in update.chunk(64)]


def train(contender: str, rounds: int, small: bool) -> dict[str, Any]:
    """Train on one of two ranks; return the seconds of each round and the held-out loss."""
    from torchft.coordination import LighthouseServer

    model, (training, held_out) = load_model(), load_sequences()
    if small:
        torch.manual_seed(0)
        model.config.update({"n_layer": 2, "n_embd": 12})
        model = type(model)(model.config)
    initial, initial_loss = nn.utils.parameters_to_vector(model.parameters()).detach(), evaluate(model, held_out)
    batches = cycle(training[dist.get_rank() :: 2].split(BATCH_SIZE))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    address, seconds, step_ends = f"{os.environ['MASTER_ADDR']}:{LIGHTHOUSE_PORT}", [], []
    server = LighthouseServer(address, min_replicas=2) if dist.get_rank() == 0 else None

    def record_step_end(*_: object) -> None:
        dist.barrier()
        step_ends.append(time.perf_counter())

    optimizer.register_step_post_hook(record_step_end)  # runs before the hook that torchft adds
    record_step_end()
    with CONTENDERS[contender](model, optimizer, f"http://{address}") as finish_round:
        setup_seconds = reduce_max(time.perf_counter() - step_ends[-1])
        for _ in range(rounds):
            for batch in islice(batches, LOCAL_STEPS):
                optimizer.zero_grad()
                model(batch, labels=batch).loss.backward()
                optimizer.step()
            finish_round()
            seconds.append(reduce_max(time.perf_counter() - step_ends[-1]))
    final, digests = nn.utils.parameters_to_vector(model.parameters()).detach(), [None, None]
    dist.all_gather_object(digests, hashlib.sha256(final.numpy()).hexdigest())
    if server is not None:
        server.shutdown()
    losses = {"initial_loss": initial_loss, "loss": evaluate(model, held_out)}
    checks = {"sites_agree": digests[0] == digests[1], "projections": project_update(final - initial)}
    return {"seconds": seconds, "setup_seconds": setup_seconds, "parameters": len(final), **losses, **checks}
