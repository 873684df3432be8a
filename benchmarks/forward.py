"""Forwards the connections of a listening socket: `python forward.py DESCRIPTOR HOST PORT`, see `Machine.forward`.

The socket stays in the network in which it was made, so this process connects two networks.
"""

from __future__ import annotations

import socket
import sys
from contextlib import suppress
from threading import Thread


def copy(source: socket.socket, target: socket.socket) -> None:
    """Copy bytes until one side is gone, then end the connection."""
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 18):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def main() -> None:
    """Forward until the process is killed."""
    listener = socket.socket(fileno=int(sys.argv[1]))
    while True:
        near = listener.accept()[0]
        try:
            far = socket.create_connection((sys.argv[2], int(sys.argv[3])))
        except OSError:
            near.close()
            continue
        for ends in ((near, far), (far, near)):
            Thread(target=copy, args=ends, daemon=True).start()


if __name__ == "__main__":
    main()
