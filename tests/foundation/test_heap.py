"""Tests how ptcollect searches the Python heap for `GradScaler` objects that the user has not passed to it."""

import gc

import torch

from ptcollect.foundation.heap import list_grad_scalers


def test_a_known_scaler_is_still_listed_after_gc_freeze():
    first = torch.amp.GradScaler("cpu")
    assert first in list_grad_scalers()
    gc.collect()
    gc.freeze()
    second = torch.amp.GradScaler("cpu")  # causes another search
    scalers = list_grad_scalers()
    assert (scalers.count(first), scalers.count(second)) == (1, 1)


def test_a_scaler_subclass_that_skips_init_counts_as_disabled():
    class NoScaler(torch.amp.GradScaler):
        def __init__(self):
            pass

    scaler = NoScaler()
    assert scaler not in list_grad_scalers()
