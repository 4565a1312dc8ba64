"""The state of torch's CPU generator, a Mersenne Twister of which ``manual_seed`` sets only 32 bits."""

from __future__ import annotations

import hashlib

import torch

from ptcollect.foundation.torch_internals.func import suspend_transforms

# The 624 words of `CPUGeneratorImplStateLegacy`, after the seed and three counters. Checkpoints store this layout.
_WORDS = slice(24, 24 + 624 * 8)


def fill_generator_state(generator: torch.Generator, entropy: bytes) -> None:
    """Derive the whole state of a CPU `generator` from `entropy`. It must have drawn nothing since it was seeded."""
    words = bytearray(hashlib.shake_256(entropy).digest(_WORDS.stop - _WORDS.start))
    with suspend_transforms():
        state = generator.get_state()
        state[_WORDS] = torch.frombuffer(words, dtype=torch.uint8)
        generator.set_state(state)
