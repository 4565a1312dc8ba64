"""A TCP proxy on loopback that can count, stall and cut off a server's responses."""

from __future__ import annotations

import math
import socket
import time
from contextlib import suppress
from urllib.parse import urlsplit

from ptcollect.engine.distributed.threads import in_thread


class Relay:
    """Forwards the connections of `listener` to `target`. They stall once the server has sent `limit` bytes."""

    def __init__(self, target, listener=None):
        self._target, self._listener = target, listener or socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self.limit, self.forwarded, self.streams, self.is_closed = math.inf, 0, [], False
        self._accepting = in_thread(self._accept, "relay")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        self.is_closed = True
        self._accepting.result()
        self._listener.close()
        for stream in self.streams:
            with suppress(OSError):
                stream.shutdown(socket.SHUT_RDWR)

    def _accept(self):
        self._listener.settimeout(0.05)
        while not self.is_closed:
            with suppress(OSError):
                self.streams.append(client := self._listener.accept()[0])
                in_thread(lambda client=client: self._connect(client), "relay")

    def _connect(self, client):
        with client, socket.create_connection(self._target) as server:
            requests = in_thread(lambda: self._forward(client, server, limited=False), "relay")
            self._forward(server, client, limited=True)
            requests.result()

    def _forward(self, source, sink, *, limited):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(OSError):
            while data := source.recv(16384):
                while limited and self.forwarded >= self.limit and not self.is_closed:
                    time.sleep(0.005)
                if self.is_closed:
                    break
                self.forwarded += limited * len(data)
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


def relay_server(address):
    """Start a TCP proxy for the HTTP server at `address`, and return the proxy and the URL that clients should use."""
    url = urlsplit(address)
    relay = Relay((url.hostname, url.port))
    return relay, f"http://127.0.0.1:{relay.port}{url.path}"
