"""Serves a member's state to joiners over HTTP. It is loaded with ``weights_only=True``."""

from __future__ import annotations

import io
import re
import secrets
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from hmac import compare_digest
from http import HTTPStatus
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pickle import UnpicklingError
from typing import IO, Any, cast
from urllib.error import HTTPError
from urllib.parse import quote, unquote, urlsplit
from urllib.request import ProxyHandler, build_opener

import optree
import torch
from torch import Tensor

from ptcollect.runtime.addresses import listen
from ptcollect.runtime.signatures import sign

DESCRIPTION = "description/"
"""Appended to a server's address, it selects the payload without its tensors."""

_OPENER = build_opener(ProxyHandler({}))
_SIZE_HEADER = "Tensor-Bytes"


def build_address(origin: str, nonce: str, token: str) -> str:
    """Return the address of a server's payload. Its path is the secret that grants access."""
    return f"{origin}/{sign(token, 'state', origin, nonce)}/"


class StateServer:
    """Serves one payload at a time, to those who know `address`; `on_renew` receives the names given to `renew`."""

    def __init__(
        self, host: str, port: int = 0, token: str = "", on_renew: Callable[[str], None] = lambda name: None
    ) -> None:
        self.payload: dict[str, Any] | None = None
        self.on_renew = on_renew
        listener, handler = listen(host, port), type("Handler", (_Handler,), {"serves": self})
        self._server = ThreadingHTTPServer((host, port), handler, bind_and_activate=False)
        self._server.socket.close()
        self._server.socket = listener
        self.origin = f"http://{f'[{host}]' if ':' in host else host}:{listener.getsockname()[1]}"
        self.nonce = secrets.token_hex(16)
        self.address = build_address(self.origin, self.nonce, token)
        threading.Thread(target=self._server.serve_forever, args=(0.1,), name="ptcollect state", daemon=True).start()

    def close(self) -> None:
        """Stop serving."""
        self._server.shutdown()
        self._server.server_close()
        self.payload = None


class _Handler(BaseHTTPRequestHandler):
    serves: StateServer

    def do_GET(self) -> None:
        """Answer ``/secret/rounds/part``, ``/secret/description/...`` and ``/secret/renew/name``; 503 is "not yet"."""
        secret, payload = urlsplit(self.serves.address).path, self.serves.payload
        request = re.fullmatch(rf"renew/(.+)|({DESCRIPTION})?(\d+)/(\d+)", self.path[len(secret) :])
        if not compare_digest(self.path[: len(secret)].encode(), secret.encode()) or request is None:
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        joiner, description, rounds, part = request.groups()
        if joiner:
            self.serves.on_renew(unquote(joiner))
            self.send_response(HTTPStatus.NO_CONTENT)
            self.end_headers()
        elif payload is None or payload["state"]["step"] < int(rounds):
            self.send_error(HTTPStatus.SERVICE_UNAVAILABLE)
        elif description:
            self._send_payload({**payload, "state": {"step": payload["state"]["step"]}, "buffers": {}})
        elif 0 < int(part) <= len(payload["others"]):
            self.send_response(HTTPStatus.FOUND)
            self.send_header("Location", f"{payload['others'][int(part) - 1]}{rounds}/0")
            self.end_headers()
        else:
            self._send_payload(payload)

    def _send_payload(self, payload: Any) -> None:
        payload = optree.tree_map(_shrink_zeros, payload)
        tensors = [leaf for leaf in optree.tree_leaves(payload) if isinstance(leaf, Tensor)]
        self.send_response(HTTPStatus.OK)
        self.send_header(_SIZE_HEADER, str(sum(tensor.nbytes for tensor in tensors if all(tensor.stride()))))
        self.end_headers()
        with suppress(OSError, RuntimeError):  # the joiner went away; torch.save reports that as either
            torch.save(payload, cast("IO[bytes]", self.wfile))  # with no copy of it in memory

    def log_message(self, *_: Any) -> None:
        """Say nothing."""


def _shrink_zeros(leaf: Any) -> Any:
    """Return a tensor of zeros as a view of one element, which is all that torch.save writes of it."""
    if type(leaf) is Tensor and leaf.is_contiguous() and not leaf.view(-1).view(torch.uint8).any():
        return leaf.new_zeros(()).expand(leaf.shape)
    return leaf


def _expand_zeros(leaf: Any) -> Any:
    shrunk = isinstance(leaf, Tensor) and not any(leaf.stride())
    return leaf.clone(memory_format=torch.contiguous_format) if shrunk else leaf


def renew(address: str, name: str, timeout: float) -> None:
    """Tell the server at `address` that the joiner `name` is alive. A failure only lets its lease expire."""
    with suppress(OSError, HTTPException):
        _OPENER.open(f"{address}renew/{quote(name)}", timeout=timeout).close()


def fetched(
    address: str, rounds: int, part: int, timeout: float, report: Callable[[int, int], None] = lambda *_: None
) -> dict[str, Any]:
    """Download the payload at `address` once it holds so many rounds; `report` gets the bytes received and due.

    Raises:
        OSError: it is gone, is silent for `timeout` seconds, or has nothing for ten times as long: until a long round
            of the others has ended, it still answers.
    """
    end = time.monotonic() + 10 * timeout
    while True:
        try:
            with _OPENER.open(f"{address}{rounds}/{part}", timeout=timeout) as answer, io.BytesIO() as file:
                total = int(answer.headers.get(_SIZE_HEADER, 0))
                while file.write(answer.read1(1 << 20)):
                    report(min(file.tell(), total), total)
                file.seek(0)
                payload = torch.load(file, weights_only=True, map_location="cpu")
            return cast("dict[str, Any]", optree.tree_map(_expand_zeros, payload))
        except HTTPError as error:
            error.close()
            if error.code != HTTPStatus.SERVICE_UNAVAILABLE or time.monotonic() > end:
                raise
            time.sleep(0.05)
        except (HTTPException, RuntimeError, EOFError, UnpicklingError, ValueError) as error:
            raise OSError(f"{urlsplit(address).netloc} broke off: {error!r}") from None
