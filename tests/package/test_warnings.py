"""Test that issuing a warning does not keep the caller's tensors alive."""

import gc
import weakref

import pytest
import torch

from ptcollect.errors import warn_caller


def test_the_callers_tensors_are_freed_without_a_garbage_collection():
    def take_step():
        gradient = torch.ones(3)
        warn_caller("slow")
        return weakref.ref(gradient)

    gc.disable()
    try:
        with pytest.warns(UserWarning, match="slow"):
            assert take_step()() is None
    finally:
        gc.enable()
