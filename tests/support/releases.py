"""Lets the tests run on older releases of torch, where they skip the features that docs/limits.md excludes."""

import torch

from ptcollect.foundation.torch_internals import releases

FEATURES = [each for each in vars(releases).values() if isinstance(each, releases.Feature)]
EXCLUDED = [feature for feature in FEATURES if torch.__version__ < feature.release]


def find_excluded_feature(failure):
    """Return the reason to skip a test whose `failure` has the error of an excluded feature, or "" for any other."""
    for feature in EXCLUDED:
        if str(feature.build_error()) in failure:
            return f"needs torch {feature.release}: {feature.name}"
    return ""


def clear_sharding_caches():
    from torch.distributed.tensor import DTensor, debug

    if hasattr(debug, "_clear_sharding_prop_cache"):
        debug._clear_sharding_prop_cache()
    else:
        DTensor._op_dispatcher.sharding_propagator.propagate_op_sharding.cache.cache_clear()
