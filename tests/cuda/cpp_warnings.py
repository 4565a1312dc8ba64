"""Turns torch's C++ warnings back on, which the test suite hides."""

import ctypes

_WARNING = 1


def show_cpp_warnings():
    """Print them in this process from now on, which fails a test on ranks. TORCH_CPP_LOG_LEVEL is read only once."""
    ctypes.c_int.in_dll(ctypes.CDLL("libc10.so"), "FLAGS_caffe2_log_level").value = _WARNING
