"""Serves a member's training state to joining processes over HTTP.

The receiver loads the state with ``weights_only=True``.
"""

from __future__ import annotations

import io
import re
import secrets
import socket
import threading
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import closing, suppress
from functools import partial
from hmac import compare_digest
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPResponse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import accumulate
from pickle import UnpicklingError
from typing import Any, cast
from urllib.parse import quote, unquote, urlsplit
from weakref import WeakValueDictionary

import optree
import torch
from torch import Tensor

from ptcollect.elastic.endpoint import ListenAddress
from ptcollect.engine.distributed.addresses import listen
from ptcollect.engine.distributed.connections import count_connections, dial, keep_alive, read_setting
from ptcollect.engine.distributed.signatures import sign
from ptcollect.engine.distributed.threads import in_thread
from ptcollect.foundation.state.serialization import view_bytes

DESCRIPTION = "description/"
"""Appended to a server's address, it selects the payload without its tensors."""

_SNAPSHOT_HEADER, _ROUND_HEADER = "Snapshot", "Running-Round"


def build_address(origin: str, nonce: str, token: str) -> str:
    """Return the address of a server's payload. Its path is the secret that grants access."""
    return f"{origin}/{sign(token, 'state', origin, nonce)}/"


def build_probe_path(nonce: str) -> str:
    """Return the URL path with which peers test that a state server is reachable.

    Only the server with this `nonce` answers the path. It gives no access to the state.
    """
    return f"/{sign('', 'probe', nonce)}"


class StateServer:
    """Serves one payload at a time over HTTP, at the secret `address`. Lease renewals call `on_renew(name)`."""

    def __init__(
        self,
        host: str,
        port: int,
        token: str,
        on_renew: Callable[[str], None] = lambda name: None,
        *,
        endpoint: ListenAddress | None = None,
    ) -> None:
        self.payload: dict[str, Any] | None = None
        self.running_round = ""
        """An id of the round that will give the next payload, while it communicates."""
        self.snapshots: WeakValueDictionary[str, Snapshot] = WeakValueDictionary()
        """The downloads under way. Each lives as long as its first connection, even if `payload` is replaced."""
        self.on_renew = on_renew
        listener, handler = listen(host, port), type("Handler", (_Handler,), {"serves": self})
        self._server = ThreadingHTTPServer((host, port), handler, bind_and_activate=False)
        self._server.socket.close()
        self._server.socket = listener
        endpoint = endpoint or ListenAddress(host, host, host)
        self.origin = f"http://{endpoint.advertise_port(listener.getsockname()[1])}"
        self.nonce = secrets.token_hex(16)
        self.address = build_address(self.origin, self.nonce, token)
        threading.Thread(target=self._server.serve_forever, args=(0.1,), name="ptcollect state", daemon=True).start()

    def watch_round(self, call: Future[Any]) -> None:
        """Tell the joiners that wait for the next payload that a round is running, until `call` is done."""
        self.running_round = secrets.token_hex(8)
        call.add_done_callback(lambda _: setattr(self, "running_round", ""))

    def close(self) -> None:
        """Stop serving."""
        self._server.shutdown()
        self._server.server_close()
        self.payload = None


class _Handler(BaseHTTPRequestHandler):
    serves: StateServer
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with suppress(OSError):  # the joiner went away
            keep_alive(self.connection, KEEPALIVE_SECONDS)  # or a joiner that vanished would hold its snapshot
            super().handle()

    def do_GET(self) -> None:
        """Handle a request for the state's structure, a range of its bytes, or the renewal of a download lease.

        The paths are ``[description/]rounds/part``, ``bytes/snapshot/start/stop`` and ``renew/name``, each prefixed
        with the server's secret path.
        """
        secret = urlsplit(self.serves.address).path
        path = self.path[len(secret) :] if compare_digest(self.path[: len(secret)].encode(), secret.encode()) else ""
        if self.path == build_probe_path(self.serves.nonce):
            self._respond(HTTPStatus.OK)
        elif request := re.fullmatch(r"renew/(.+)", path):
            self.serves.on_renew(unquote(request[1]))
            self._respond(HTTPStatus.OK)
        elif request := re.fullmatch(rf"({DESCRIPTION})?(\d+)/(\d+)", path):
            self._send_structure(int(request[2]), int(request[3]), description=bool(request[1]))
        elif request := re.fullmatch(r"bytes/(\w+)/(\d+)/(\d+)", path):
            self._send_range(self.serves.snapshots.get(request[1]), int(request[2]), int(request[3]))
        else:
            self.send_error(HTTPStatus.NOT_FOUND)

    def _send_structure(self, rounds: int, part: int, *, description: bool) -> None:
        payload = self.serves.payload
        if payload is None or payload["state"]["step"] < rounds:
            self._respond(HTTPStatus.SERVICE_UNAVAILABLE, headers={_ROUND_HEADER: self.serves.running_round})
        elif not description and 0 < part <= len(payload["others"]):
            self._respond(HTTPStatus.FOUND, headers={"Location": payload["others"][part - 1]})
        else:
            if description:
                payload = {**payload, "state": {"step": payload["state"]["step"]}, "buffers": {}}
            key = secrets.token_hex(8)
            self._snapshot = self.serves.snapshots[key] = take_snapshot(payload)
            self._respond(HTTPStatus.OK, len(self._snapshot.structure), {_SNAPSHOT_HEADER: key})
            self.wfile.write(self._snapshot.structure)

    def _send_range(self, snapshot: Snapshot | None, start: int, stop: int) -> None:
        if snapshot is None or not start <= stop <= snapshot.nbytes:
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        self._respond(HTTPStatus.OK, stop - start)
        for chunk in snapshot.view_range(start, stop):
            self.wfile.write(chunk)

    def _respond(self, status: HTTPStatus, length: int = 0, headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(length), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        """Suppress the default logging of requests."""


def renew(address: str, name: str, timeout: float) -> None:
    """Tell the server at `address` that the joiner `name` is alive. A failure only lets its lease expire."""
    with suppress(OSError, HTTPException), closing(Connection(address, timeout)) as connection:
        connection.request("GET", f"{urlsplit(address).path}renew/{quote(name)}")
        connection.getresponse().close()


def download_payload(
    address: str, rounds: int, part: int, timeout: float, report: Callable[[int, int], None] = lambda *_: None
) -> dict[str, Any]:
    """Download the training state served at `address`, waiting until it has completed `rounds` rounds.

    `report` is called with the bytes received so far and the total bytes.

    Raises:
        OSError: the server has exited, is silent for `timeout` seconds, or has no such payload for ten times as long.
            The duration of the awaited round does not count, but that of its retries does.
    """
    try:
        with closing(Connection(address, timeout)) as connection:
            response, body = _await_payload(connection, f"{urlsplit(address).path}{rounds}/{part}", timeout, report)
            if response.status == HTTPStatus.OK:
                payload, snapshot = allocate_payload(body)
                ranges = f"{address.removesuffix(DESCRIPTION)}bytes/{response.headers[_SNAPSHOT_HEADER]}"
                fill_snapshot(snapshot, ranges, connection, timeout, report)
                return payload
            if response.status != HTTPStatus.FOUND:
                raise OSError(
                    f"HTTP status {response.status} ({response.reason}) from the worker that serves the state; if "
                    "this repeats, check that worker's log, and that all workers use the same token"
                )
    except (OSError, HTTPException, RuntimeError, EOFError, UnpicklingError, ValueError) as error:
        raise OSError(f"cannot download the state from {urlsplit(address).netloc}: {error}") from None
    return download_payload(response.headers["Location"], rounds, 0, timeout, report)


def _await_payload(
    connection: Connection, path: str, timeout: float, report: Callable[[int, int], None]
) -> tuple[HTTPResponse, bytes]:
    """Request `path` until the answer is not 503, which means "not yet"."""
    deadline, awaited = time.monotonic() + 10 * timeout, ""
    while True:
        connection.request("GET", path)
        with connection.getresponse() as response:
            body = response.read()
        running = response.headers.get(_ROUND_HEADER, "")
        awaited = awaited or running
        if running and running == awaited:
            deadline = time.monotonic() + 10 * timeout
        if response.status != HTTPStatus.SERVICE_UNAVAILABLE or time.monotonic() > deadline:
            return response, body
        report(0, 0)
        time.sleep(0.05)


# Downloads the bytes of a snapshot over one or several HTTP connections.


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


# The wire format of a served state: its structure, and the bytes of its storages as one sequence.


_CHUNK_BYTES = 1 << 20


class Snapshot:
    """A payload whose storages can be read or filled by byte range. Strides and aliasing are preserved."""

    def __init__(self, structure: bytes, storages: Sequence[Tensor]) -> None:
        self.structure, self._storages = structure, storages
        self._starts = [0, *accumulate(map(len, storages))]
        self.nbytes = self._starts[-1]

    def view_range(self, start: int, stop: int) -> Iterator[memoryview]:
        """Yield bytes `start` to `stop` in chunks, each valid until the next. Only device tensors are copied."""
        while start < stop:
            index = bisect_right(self._starts, start) - 1
            chunk = self._storages[index][start - self._starts[index] :][: min(stop - start, _CHUNK_BYTES)].cpu()
            yield view_bytes(chunk)
            start += len(chunk)


def take_snapshot(payload: Any) -> Snapshot:
    """Return a snapshot that shares the memory of `payload`."""
    leaves, spec = optree.tree_flatten(optree.tree_map(_shrink_zeros, payload))
    storages: dict[object, tuple[int, Tensor]] = {}
    views = {}
    for position, leaf in enumerate(leaves):
        if _is_plain(leaf) and any(leaf.stride()):  # everything else stays in the structure
            storage = leaf.new_empty(0, dtype=torch.uint8).set_(leaf.untyped_storage())
            index, _ = storages.setdefault((leaf.device, storage.data_ptr(), len(storage)), (len(storages), storage))
            views[position] = index, leaf.dtype, (leaf.storage_offset(), tuple(leaf.shape), leaf.stride())
            leaves[position] = 0
    flat = [storage for _, storage in storages.values()]
    file = io.BytesIO()
    torch.save((spec.unflatten(leaves), views, [len(storage) for storage in flat]), file)
    return Snapshot(file.getvalue(), flat)


def allocate_payload(structure: bytes) -> tuple[dict[str, Any], Snapshot]:
    """Return an uninitialized payload on the CPU, and the snapshot through which to fill it."""
    tree, views, sizes = torch.load(io.BytesIO(structure), weights_only=True, map_location="cpu")
    leaves, spec = optree.tree_flatten(optree.tree_map(_expand_zeros, tree))
    storages = [torch.empty(size, dtype=torch.uint8, device="cpu") for size in sizes]
    for position, (index, dtype, geometry) in views.items():
        leaves[position] = torch.empty(0, dtype=dtype, device="cpu").set_(storages[index].untyped_storage(), *geometry)
    return cast("dict[str, Any]", spec.unflatten(leaves)), Snapshot(structure, storages)


def _is_plain(leaf: Any) -> bool:
    """Return whether `leaf` is a tensor that its storage, dtype and geometry describe completely."""
    if type(leaf) is not Tensor or leaf.layout != torch.strided:
        return False
    return not (leaf.is_quantized or leaf.is_meta or leaf.is_conj() or leaf.is_neg())


def _shrink_zeros(leaf: Any) -> Any:
    """Replace an all-zero tensor with an expanded scalar, so that torch.save writes only one element."""
    if _is_plain(leaf) and leaf.is_contiguous() and not leaf.as_strided((leaf.numel(),), (1,)).view(torch.uint8).any():
        return leaf.new_zeros(()).expand(leaf.shape)
    return leaf


def _expand_zeros(leaf: Any) -> Any:
    return leaf.clone(memory_format=torch.contiguous_format) if _is_plain(leaf) and not any(leaf.stride()) else leaf
