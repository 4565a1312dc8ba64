"""Checks the framework integrations with DiLoCo between two nodes, where each rank stores half of its node's state."""

from contextlib import contextmanager
from unittest import mock

import torch
import torch.distributed as dist

from benchmarks.harness.trainers import FRAMEWORKS
from ptcollect.adapters import rollback as step_state
from ptcollect.adapters.parameters import slices
from ptcollect.integrations.lightning import SyncCallback
from tests.integrations.cases import cases, flatten, make_batch
from tests.integrations.check_common import assert_resumes
from tests.integrations.lightning_runs import fit

DILOCO = "chain(diloco(3), average())"


@contextmanager
def connect_nodes(small_model):
    """Yield the inter-node process group of two emulated nodes.

    The context also lowers two size limits, so that the ranks of a node split the DiLoCo state even of a tiny test
    model. The state is split if the model has more than `small_model` parameters.
    """
    with mock.patch.object(step_state, "SMALL_MODEL", small_model), mock.patch.object(slices, "_UNIT", 4):
        yield dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])[0]


@cases(4, setup=FRAMEWORKS)
def check_slices_resume(setup, folder):
    with connect_nodes(0) as group:
        whole = assert_resumes(setup, DILOCO, folder, options={"group": group})
    assert whole.handle.list_sliced_parameters()


@cases(4)
def check_a_second_fit_continues_with_frozen_layers(folder):
    """Check that a second `fit` with a frozen layer gives the same weights with sharded and unsharded DiLoCo state.

    The ranks of a node shard the state only above a certain model size. Freezing the layer takes the number of
    trainable parameters below that size.
    """
    results = []
    for small_model in (100, 1000):
        with connect_nodes(small_model) as group:
            trainer = fit(callback := SyncCallback(DILOCO, group=group), devices=4)
            assert bool(callback.handle.list_sliced_parameters()) == (small_model == 100)
            trainer.lightning_module.net.layers[0].requires_grad_(False)
            trainer.fit_loop.max_epochs = 3
            trainer.fit(trainer.lightning_module, torch.stack([make_batch(step) for step in range(4)]))
            assert callback.handle.state["step"] == 12
            results.append(flatten(trainer.lightning_module))
    assert torch.equal(*results)
