"""Serves a member's training state to joining processes over HTTP.

The receiver loads the state with ``weights_only=True``.
"""

from __future__ import annotations

import re
import secrets
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import closing, suppress
from hmac import compare_digest
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pickle import UnpicklingError
from typing import Any
from urllib.parse import quote, unquote, urlsplit
from weakref import WeakValueDictionary

from ptcollect.elastic.download import KEEPALIVE_SECONDS, Connection, fill_snapshot
from ptcollect.elastic.endpoint import ListenAddress
from ptcollect.elastic.snapshot import Snapshot, allocate_payload, take_snapshot
from ptcollect.interpreters.runtime.addresses import listen
from ptcollect.interpreters.runtime.connections import keep_alive
from ptcollect.interpreters.runtime.signatures import sign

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
