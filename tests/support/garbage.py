"""Makes garbage collection deterministic, for the tests of lifetimes."""

import gc
from contextlib import contextmanager


@contextmanager
def count_collections():
    """Switch off automatic collection, as for a model in the oldest generation, and yield a list of the other ones."""
    collections = []

    def note(phase, _):
        collections.extend([phase] * (phase == "start"))

    was_frozen = gc.get_freeze_count() > 0
    gc.collect()
    gc.freeze()  # for speed
    gc.disable()
    gc.callbacks.append(note)
    try:
        yield collections
    finally:
        gc.callbacks.remove(note)
        gc.enable()
        if not was_frozen:
            gc.unfreeze()
