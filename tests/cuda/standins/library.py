"""The functions that the C++ sources export to Python."""

from __future__ import annotations

import ctypes
import functools
import os
from ctypes import c_bool, c_char_p, c_int, c_size_t, c_uint64, c_void_p

IS_ACTIVE = "STANDIN_BUILD" in os.environ
"""Whether `run` has started this process or one of its ancestors."""

Listener = ctypes.CFUNCTYPE(None, c_char_p, c_char_p)
"""Receives the kind and the text of each finding, new context and host wait, on the thread that caused it."""

Node = ctypes.CFUNCTYPE(None)
"""An operation that a CUDA graph repeats in each replay."""

_SIGNATURES = {  # the result, then the arguments
    "standin_access": (None, c_void_p, c_void_p, c_size_t, c_bool, c_char_p),
    "standin_add_dry_depth": (None, c_int),
    "standin_add_node": (None, c_void_p, Node),
    "standin_begin": (None, c_void_p),
    "standin_count_jobs_before": (c_uint64, c_void_p),
    "standin_describe_counters": (c_char_p,),
    "standin_find_device": (c_int, c_void_p),
    "standin_map_to_host": (c_void_p, c_void_p),
    "standin_set_listener": (None, c_void_p),
}


@functools.cache
def load_driver() -> ctypes.CDLL:
    """Return a ctypes handle to the emulated CUDA driver, which the `run` launcher script has preloaded."""
    driver = ctypes.CDLL("libcuda.so.1")
    for name, (result, *arguments) in _SIGNATURES.items():
        function = getattr(driver, name)
        function.restype, function.argtypes = result, arguments
    return driver
