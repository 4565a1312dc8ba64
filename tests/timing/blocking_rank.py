"""A virtual rank whose stages can block in a barrier. It then posts nothing until all ranks have entered it."""

import threading
from concurrent.futures import CancelledError, ThreadPoolExecutor

import torch

from tests.random_programs.custom_stages import BARRIER
from tests.timing.virtual_rank import VirtualRank


class BlockingRank(VirtualRank):
    """Runs its call in a thread, which can stop within a function. Only one thread runs at a time, so runs repeat."""

    def __init__(self, *arguments, entries):
        super().__init__(*arguments)
        self.entries = entries
        """For each rank, the labels of the barriers that it has entered. All ranks share this list."""
        self.paused, self.released = threading.Semaphore(0), threading.Semaphore(0)
        self.is_blocked = self.is_closing = False

    def begin_call(self, *arguments, **options):
        super().begin_call(*arguments, **options)
        self.thread = ThreadPoolExecutor(1)
        self.is_closing = False

    @property
    def can_resume(self):
        if self.is_blocked:
            return len(self.entries[self.rank]) == min(map(len, self.entries))
        return super().can_resume

    def resume(self):
        """Run the call up to its next wait or barrier, or to its end."""
        if self.is_blocked:
            self.released.release()
        else:
            self.turn = self.thread.submit(self.take_turn)
        self.paused.acquire()
        if not self.is_blocked:
            self.turn.result()

    def take_turn(self):
        BARRIER.set(self.enter_barrier)
        try:
            with torch.no_grad():
                super().resume()
        finally:
            self.paused.release()

    def enter_barrier(self, label):
        index = len(self.entries[self.rank])
        for rank, labels in enumerate(self.entries):
            is_same = len(labels) <= index or labels[index] == label
            assert is_same, f"rank {rank}'s barrier {labels[index]} is matched with rank {self.rank}'s barrier {label}"
        self.entries[self.rank].append(label)
        self.is_blocked = True
        self.paused.release()
        self.released.acquire()
        self.is_blocked = False
        if self.is_closing:
            raise CancelledError

    def describe_wait(self):
        return f"the barrier {self.entries[self.rank][-1]}" if self.is_blocked else super().describe_wait()

    def close(self):
        self.is_closing = True
        while self.is_blocked:
            self.released.release()
            self.paused.acquire()
        self.thread.shutdown()
        super().close()
