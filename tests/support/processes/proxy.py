"""A TCP proxy between workers and a server that can silently drop connections and corrupt packets."""

from __future__ import annotations

import contextlib
import socket
import threading
from dataclasses import dataclass
from typing import Self

#: Where workers reach the proxy. It forwards to the same ports of `SERVER`.
HOST, SERVER = "127.0.0.2", "127.0.0.1"


@dataclass
class _Link:
    """A worker's connection to the proxy, and the matching connection to the server."""

    worker: socket.socket
    server: socket.socket
    carries_tensors: bool
    is_forgotten: bool = False


class Proxy:
    """Forwards connections to a gRPC port and a data port."""

    def __init__(self, grpc_port: int, data_port: int) -> None:
        self.address = f"{HOST}:{grpc_port}"
        #: All bytes that have passed on the data port.
        self.seen = bytearray()
        self._links: list[_Link] = []
        #: The next fault: "change" or "lose", whether it hits traffic to the server, and whether it hits a data
        #: channel.
        self._fault: tuple[str, bool, bool] | None = None
        self._listeners = [socket.create_server((HOST, port)) for port in (grpc_port, data_port)]
        self._threads: list[threading.Thread] = []

    def __enter__(self) -> Self:
        for listener, carries_tensors in zip(self._listeners, (False, True), strict=True):
            self._start(self._accept, listener, carries_tensors)
        return self

    def __exit__(self, *_: object) -> None:
        every = [*self._listeners, *(end for link in self._links for end in (link.worker, link.server))]
        for each in every:
            _shut(each)
        for thread in self._threads:
            thread.join()
        for each in every:
            each.close()

    @property
    def data_channels(self) -> int:
        """The number of data channels so far."""
        return sum(link.carries_tensors for link in self._links)

    def forget(self, carries_tensors: bool) -> None:
        """Keep all data channels open, or all connections of gRPC, but forward nothing on them from now on."""
        for link in self._links:
            link.is_forgotten = link.is_forgotten or link.carries_tensors == carries_tensors

    def damage(self, fault: str, to_server: bool, carries_tensors: bool = True) -> None:
        """Change a bit of the next packet in this direction ("change"), or drop it ("lose")."""
        self._fault = fault, to_server, carries_tensors

    @property
    def is_about_to_damage(self) -> bool:
        """Whether the requested fault is still waiting for a matching packet."""
        return self._fault is not None

    def _start(self, work: object, *arguments: object) -> None:
        thread = threading.Thread(target=work, args=arguments)  # type: ignore[arg-type]
        self._threads.append(thread)
        thread.start()

    def _accept(self, listener: socket.socket, carries_tensors: bool) -> None:
        with contextlib.suppress(OSError):
            while True:
                worker, _ = listener.accept()
                server = socket.create_connection((SERVER, listener.getsockname()[1]))
                link = _Link(worker, server, carries_tensors)
                self._links.append(link)
                self._start(self._forward, link, True)
                self._start(self._forward, link, False)

    def _forward(self, link: _Link, to_server: bool) -> None:
        source, target = (link.worker, link.server) if to_server else (link.server, link.worker)
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if link.is_forgotten:
                    continue
                if link.carries_tensors:
                    self.seen += data
                if self._fault is not None and self._fault[1:] == (to_server, link.carries_tensors):
                    (fault, *_), self._fault = self._fault, None
                    data = b"" if fault == "lose" else data[:-1] + bytes([data[-1] ^ 1])
                target.sendall(data)
        if not link.is_forgotten:
            _shut(target)


def _shut(end: socket.socket) -> None:
    with contextlib.suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)
