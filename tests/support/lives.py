"""Process groups that follow each other in one store and under one prefix, as they do under torchrun."""

import torch.distributed as dist

from tests.support.ranks import GROUP_TIMEOUT


class Lives:
    """Replaces the default group of a test's ranks."""

    def __init__(self):
        self.rank, self.n = dist.get_rank(), dist.get_world_size()
        self.store, self._meetings = dist.PrefixStore("lives", dist.group.WORLD.get_group_store()), 0
        self.meet()  # a rank that leaves at once takes the group from under those that still connect
        dist.destroy_process_group()

    def meet(self):
        self._meetings += 1
        self.store.set(f"met/{self._meetings}/{self.rank}", "")
        self.store.wait([f"met/{self._meetings}/{rank}" for rank in range(self.n)])

    def begin(self, timeout=GROUP_TIMEOUT):
        """Initialize the default group. Of the earlier entries only gloo's own are deleted, on which it would fail."""
        self.meet()
        dist.init_process_group("gloo", store=self.store, rank=self.rank, world_size=self.n, timeout=timeout)
        self.meet()
        assert dist.group.WORLD.get_group_store().delete_key(f"cpu//0/{self.rank}")
