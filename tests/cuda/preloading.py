"""Preloads modules before the ranks are forked, so that several hundred ranks need not each import them."""

import atexit
import gc
import importlib.util
from contextlib import suppress

_LAZY_MODULES = (
    "encodings.idna",
    "ptcollect.kernels.triton_hop",
    "torch.distributed.tensor.debug",
    "torch.utils.serialization",
    "triton.experimental.gluon",
)


def preload_modules():
    """Import the lazily loaded modules. This must not initialize the CUDA driver, or forked ranks could not use it."""
    for name in _LAZY_MODULES:
        with suppress(ModuleNotFoundError):  # older releases lack some
            importlib.import_module(name)
    if importlib.util.find_spec("triton") is None:  # as with a CPU build of torch, which gets its own message
        return
    cache, compiler = map(importlib.import_module, ("triton.runtime.cache", "triton.compiler.compiler"))
    (cache if hasattr(cache, "triton_key") else compiler).triton_key()  # a cached hash of Triton's whole library
    atexit.register(gc.unfreeze)  # Triton reports the objects that the suite has frozen as leaks
