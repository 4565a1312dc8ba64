"""Helper that re-creates the default process group in the same store and prefix, as a torchrun restart does."""

import torch.distributed as dist

from ptcollect.foundation.torch_internals.groups import get_store
from tests.support.ranks import GROUP_TIMEOUT


class Lives:
    """Destroys the default process group of a test's ranks, and re-creates it in the same store on each `begin`."""

    def __init__(self):
        self.rank, self.n = dist.get_rank(), dist.get_world_size()
        self.store, self._meetings = dist.PrefixStore("lives", get_store(dist.group.WORLD)), 0
        self.meet()  # destroying the group early would break the ranks that are still connecting
        dist.destroy_process_group()

    def meet(self):
        self._meetings += 1
        self.store.set(f"met/{self._meetings}/{self.rank}", "")
        self.store.wait([f"met/{self._meetings}/{rank}" for rank in range(self.n)])

    def begin(self, timeout=GROUP_TIMEOUT):
        """Initialize a new default process group on the existing store.

        gloo's rendezvous key is then deleted, because it would break the next initialization. All other keys remain.
        """
        self.meet()
        dist.init_process_group("gloo", store=self.store, rank=self.rank, world_size=self.n, timeout=timeout)
        self.meet()
        assert get_store(dist.group.WORLD).delete_key(f"cpu//0/{self.rank}")
