"""Downloads the bytes of a snapshot over one or several HTTP connections."""

from __future__ import annotations

import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, wait
from contextlib import closing, suppress
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection
from urllib.parse import urlsplit

from ptcollect.elastic.snapshot import Snapshot
from ptcollect.interpreters.runtime.connections import count_connections, dial, keep_alive, read_setting
from ptcollect.interpreters.runtime.threads import in_thread

KEEPALIVE_SECONDS = 10.0

_MIN_BLOCK_BYTES = 1 << 18
_BLOCKS_PER_CONNECTION = 8  # more blocks balance the connections better, but each costs a round trip


class Connection(HTTPConnection):
    """An open connection to the server of the URL `address`."""

    def __init__(self, address: str, timeout: float) -> None:
        url = urlsplit(address)
        super().__init__(url.netloc, timeout=timeout)
        self.sock, self.round_trip = dial(self.host, self.port, timeout)
        keep_alive(self.sock, KEEPALIVE_SECONDS)


def fill_snapshot(
    snapshot: Snapshot, address: str, first: Connection, timeout: float, report: Callable[[int, int], None]
) -> None:
    """Fill `snapshot` from the URL `address`; `report` gets the bytes received and the total.

    Each connection takes the next block when it is free. The server keeps the snapshot while `first` is open.

    Raises:
        OSError: a connection broke, or all of them were silent for `timeout` seconds.
    """
    count, total = count_connections(first.round_trip, read_setting()), snapshot.nbytes
    size = max(_MIN_BLOCK_BYTES, -(-total // (_BLOCKS_PER_CONNECTION * count)) if count > 1 else total)
    blocks = deque((start, min(start + size, total)) for start in range(0, total, size))
    received, streams, ended = [0] * min(count, len(blocks)), [first.sock], threading.Event()

    def receive_blocks(index: int, connection: Connection) -> None:
        connection.sock.settimeout(None)  # one connection may starve while the others progress
        while not ended.is_set():
            try:
                start, stop = blocks.popleft()
            except IndexError:
                return
            connection.request("GET", f"{urlsplit(address).path}/{start}/{stop}")
            with connection.getresponse() as response:
                if response.status != HTTPStatus.OK:
                    raise OSError(
                        f"the worker that serves the state answered with HTTP status {response.status}; it may have "
                        "moved on to the next round. If this repeats, check that worker's log"
                    )
                for chunk in snapshot.view_range(start, stop):
                    filled = 0
                    while filled < len(chunk):
                        if not (data := response.read1(len(chunk) - filled)):
                            raise ConnectionError(
                                "the worker that serves the state closed the connection before the download finished"
                            )
                        chunk[filled : filled + len(data)] = data
                        filled += len(data)
                        received[index] += len(data)

    def run_connection(index: int) -> None:
        if index == 0:
            receive_blocks(index, first)
            return
        try:
            connection = Connection(address, timeout)
        except OSError:  # the other connections take its share
            return
        with closing(connection):
            streams.append(connection.sock)
            receive_blocks(index, connection)

    running = {in_thread(partial(run_connection, index), "ptcollect download") for index in range(len(received))}
    progress, deadline = 0, time.monotonic() + timeout
    try:
        while progress < total:
            finished, running = wait(running, 0.1, FIRST_COMPLETED)
            for future in finished:
                future.result()
            if sum(received) > progress:
                progress, deadline = sum(received), time.monotonic() + timeout
            elif time.monotonic() > deadline:
                raise TimeoutError(f"the worker that serves the state sent no data for {timeout:g} s")
            report(progress, total)
    finally:
        ended.set()
        for stream in streams:
            with suppress(OSError):
                stream.shutdown(socket.SHUT_RDWR)  # wakes its thread
