"""Does once, before the ranks are forked, what each of several hundred ranks would otherwise repeat."""

import atexit
import gc
import importlib

_LAZY_MODULES = (
    "encodings.idna",
    "ptcollect.kernels.triton_hop",
    "torch.distributed.tensor.debug",
    "torch.utils.serialization",
    "triton.experimental.gluon",
)


def preload_modules():
    """Nothing here may start the driver, which a forked rank could then not use."""
    for name in _LAZY_MODULES:
        importlib.import_module(name)
    importlib.import_module("triton.runtime.cache").triton_key()  # a cached hash of Triton's whole library
    atexit.register(gc.unfreeze)  # Triton reports the objects that the suite has frozen as leaks
