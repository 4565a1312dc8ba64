"""Forward-mode AD in a suite where warnings are errors."""

import warnings

import torch


def load_forward_ad():
    """torch 2.13 calls its own deprecated `torch.jit.script` when it makes the first dual tensor."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "`torch.jit.script`")
        torch.func.jvp(torch.sin, (torch.ones(1),), (torch.ones(1),))
