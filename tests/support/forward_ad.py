"""Initializes forward-mode AD without its deprecation warning, which this test suite would treat as an error."""

import warnings

import torch


def load_forward_ad():
    """Initialize forward-mode AD, ignoring the `torch.jit.script` warning that torch 2.13 gives on first use."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "`torch.jit.script`")
        torch.func.jvp(torch.sin, (torch.ones(1),), (torch.ones(1),))
