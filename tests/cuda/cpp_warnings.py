"""Changes torch's C++ log level at run time. Setting TORCH_CPP_LOG_LEVEL cannot, because torch reads it only once."""

import ctypes

_WARNING, _FATAL = 1, 3


def show_cpp_warnings():
    """Enable torch's C++ warnings, which the suite otherwise hides. A printed warning fails a multi-rank test."""
    _set_log_level(_WARNING)


def hide_cpp_errors():
    _set_log_level(_FATAL)


def _set_log_level(level):
    ctypes.c_int.in_dll(ctypes.CDLL("libc10.so"), "FLAGS_caffe2_log_level").value = level
