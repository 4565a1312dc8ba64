"""Tests ptcollect on macOS and Windows, as emulated by support/emulated_systems.py."""

import os

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.engine.distributed import engine
from ptcollect.foundation.torch_internals.groups import get_store
from tests.adapters import replicas
from tests.support import emulated_systems, ranks, scripts
from tests.support.checks import RING
from tests.support.platforms import needs_linux

pytestmark = needs_linux("the system on which others are modelled")

IMPORT_EVERYTHING = """
import importlib, pkgutil, torch, typer, rich.console
from tests.support import emulated_systems
emulated_systems.install("win32")
import ptcollect as pc
for module in pkgutil.walk_packages(pc.__path__, "ptcollect."):
    if not any(part in module.name for part in ("integrations.", "triton", "__main__", "._")):
        importlib.import_module(module.name)
print("mean", pc.simulate(pc.parse("bf16"), [torch.full((1 << 19,), x) for x in (1.0, 2.0)]).trees[0][0].item())
from ptcollect.commands.diagnostics import facts, launch
alone = launch.read_launch({})
print("rank", facts.gather_facts(alone, {}).rank, launch.connect(alone, 1).add("key", 2))
"""


def test_every_module_imports_on_windows():
    assert scripts.run("-c", IMPORT_EVERYTHING).split() == ["mean", "1.5", "rank", "0", "2"]


def fail_on_rank_1(tree):
    if dist.get_rank() == 1:
        raise ValueError("a bad batch")
    return tree


def check_system(rank, n, system):
    bare = dist.ProcessGroupGloo(dist.PrefixStore("bare", get_store(dist.group.WORLD)), rank, n)
    torch.optim.SGD([torch.ones(1)]).step()  # what torch imports at first use must see the real system
    emulated_systems.install(system)

    for pipeline, every in (("dense", 1), (replicas.MEAN, 1), (replicas.build_diloco(2, 1.0), 2)):
        model = replicas.build_model()
        optimizer = replicas.build_sgd(model)
        pc.attach(pipeline, model, optimizer)
        replicas.train(model, optimizer, range(4))
        replicas.assert_close(model, replicas.Reference(n, every).train(range(4)).models[rank])
    assert engine.describe_transport(None) == "sockets"

    peers = pc.Peers(tuple("abc"), "abc"[rank], f"127.0.0.1:{os.environ['MASTER_PORT']}/peers")
    for reducer in (RING, pc.all_reduce()):  # the group's timeout is an hour
        with pytest.raises(ValueError if rank == 1 else pc.PeerLostError, match="a bad batch"):
            pc.chain(pc.stateless(fail_on_rank_1), reducer)(torch.ones(8))
        for group in (None, bare, peers):
            assert reducer(torch.full((8,), 2.0 * rank), group=group).eq(n - 1).all()


@pytest.mark.parametrize("system", emulated_systems.SYSTEMS)
def test_training_works_and_a_failure_reaches_all_ranks_at_once(system):
    try:
        ranks.run(3, check_system, {"system": system}, new=True)
    finally:
        ranks.discard(3)
