"""Lets the tests run on older releases of torch, where they skip the features that docs/limits.md excludes."""

import functools
import warnings

import torch
import torch.distributed as dist

from ptcollect.foundation.torch_internals import releases
from ptcollect.foundation.torch_internals.releases import FSDP2
from tests.support.platforms import needs_torch

FEATURES = [each for each in vars(releases).values() if isinstance(each, releases.Feature)]

# The first release with a feature, its name, and a text in the failure of a test that uses it on an older one.
EXCLUSIONS = [
    *[(feature.release, feature.name, f"{feature.name} needs torch {feature.release}") for feature in FEATURES],
    # Before that release, torch's own FSDP2 fails on CPUs, and so does a test's reference.
    (FSDP2.release, FSDP2.name, "distributed/fsdp/_fully_shard/"),
    (FSDP2.release, FSDP2.name, "fully_shard() got an unexpected keyword argument"),
    ("2.11", "DDP modules that a newer torch has pickled", "Can't get attribute '_BucketCapacityConfig'"),
]

# Warnings of torch about itself, and the first release that is known not to give them.
OLD_WARNINGS = {
    "Detected mismatched keys in state dict after all gather": "2.7",
    "DTensor random operators may not have complete support on cpu": "2.11",
    "Converting a tensor with requires_grad=True to a scalar": "2.9",  # in LBFGS
    "TypedStorage is deprecated": "2.11",
    "Sparse invariant checks are implicitly disabled": "2.13",  # even for an explicit check_invariants=False
}

needs_fsdp2 = needs_torch(FSDP2.release, FSDP2.name)
needs_recorder = needs_torch("2.11", "a flight recorder that is on by default")


def find_excluded_feature(failure):
    """Return the reason to skip a test whose `failure` comes from an excluded feature, or "" for any other."""
    for release, name, text in EXCLUSIONS:
        if torch.__version__ < release and text in failure.replace("\\'", "'"):  # pytest may quote it
            return f"needs torch {release}: {name}"
    return ""


def ignore_old_warnings():
    for message, release in OLD_WARNINGS.items():
        if torch.__version__ < release:
            warnings.filterwarnings("ignore", message)


_kept_groups = []


def keep_groups_alive():
    """Keep the current process groups from being freed on an old torch, where that can deadlock.

    gloo's destructor joins its workers while it holds the GIL, and a worker needs the GIL to release its last tensors.
    """
    if torch.__version__ < "2.13":  # the first release that is known not to hang
        _kept_groups.extend(dist.distributed_c10d._world.pg_map)


def add_gloo_average():
    """Give gloo the ReduceOp.AVG that FSDP2 uses. Before torch 2.9, its reduce-scatter silently sums instead."""
    for name in ("all_reduce", "reduce_scatter_tensor") if torch.__version__ < "2.9" else ():
        setattr(dist, name, wrap_average(getattr(dist, name)))


def wrap_average(collective):
    @functools.wraps(collective)
    def reduce(*args, **options):
        output = args[0] if args else options.get("output", options.get("tensor"))
        if options.get("op", dist.ReduceOp.SUM) != dist.ReduceOp.AVG or not output.is_cpu:
            return collective(*args, **options)
        collective(*args, **options | {"op": dist.ReduceOp.SUM})
        output.div_(dist.get_world_size(options.get("group")))
        return None

    return reduce


def clear_sharding_caches():
    from torch.distributed.tensor import DTensor, debug

    if hasattr(debug, "_clear_sharding_prop_cache"):
        debug._clear_sharding_prop_cache()
    else:
        DTensor._op_dispatcher.sharding_propagator.propagate_op_sharding.cache.cache_clear()
