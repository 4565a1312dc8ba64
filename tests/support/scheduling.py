"""Scheduling for pytest-xdist: one worker runs the tests that mostly wait, while others run the CPU-heavy tests.

The test files that wait for timeouts are adjacent in alphabetical order. With the default scheduling, all workers would
therefore be idle at the same time.
"""

from xdist.scheduler import LoadFileScheduling

WAITING = (
    "tests/adapters/test_ddp_failures.py",
    "tests/commands/test_commands.py",
    "tests/docs/test_hook_mistakes.py",
    "tests/elastic/",
    "tests/engine/distributed/test_failures.py",
    "tests/engine/distributed/test_sockets.py",
)
PARALLEL = ("tests/adapters/", "tests/gpu/", "tests/integrations/", "tests/foundation/state/")
# On a CUDA build of torch, `spmd` stops forking after a compilation and a backward pass, which is much slower.
FORKING = (
    "ptcollect/engine/functional/spmd.py",
    "tests/examples/test_examples.py",
    "tests/engine/functional/test_spmd.py",
)


def find_priority(item):
    """Return a test's sort key, which orders the files in `FORKING` first, then `WAITING`, then `PARALLEL`."""
    return [not item.nodeid.startswith(files) for files in (FORKING, WAITING, PARALLEL)]


class Scheduler(LoadFileScheduling):
    """An xdist scheduler like `--dist loadfile`, which runs all timeout-heavy files (`WAITING`) on one worker."""

    def _split_scope(self, nodeid):
        return "waiting" if nodeid.startswith(WAITING) else super()._split_scope(nodeid)
