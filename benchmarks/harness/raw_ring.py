"""A plain TCP baseline for link throughput: each rank sends one stream to the next rank of a ring."""

from __future__ import annotations

import os
import socket
import threading

import torch.distributed as dist

from ptcollect.interpreters.runtime.interfaces import find_address


class RawRing:
    """TCP connections to both ring neighbors. A call sends `size` dummy bytes and receives as many."""

    def __init__(self, size: int) -> None:
        rank, n = dist.get_rank(), dist.get_world_size()
        with socket.create_server((find_address(os.environ["GLOO_SOCKET_IFNAME"]), 0)) as server:
            addresses: list[tuple[str, int] | None] = [None] * n
            dist.all_gather_object(addresses, server.getsockname())
            right = addresses[(rank + 1) % n]
            assert right is not None
            self.right = socket.create_connection(right)  # waits in the listener's backlog until it is accepted
            self.left, _ = server.accept()
        self.data, self.room = bytearray(size), bytearray(2**20)

    def __call__(self, _: object) -> None:
        sender = threading.Thread(target=self.right.sendall, args=(self.data,))
        sender.start()
        missing = len(self.data)
        while missing:
            got = self.left.recv_into(self.room, min(missing, len(self.room)))  # leave the next call's bytes
            if not got:
                raise RuntimeError("the left neighbour closed its connection")
            missing -= got
        sender.join()

    def close(self) -> None:
        """Close both connections."""
        self.right.close()
        self.left.close()
