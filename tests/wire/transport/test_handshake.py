"""The check of a server's key, if that server is killed at the same moment."""

from __future__ import annotations

import gc
import select
import socket
import struct
import sys

import pytest

from paramserver.wire.transport import handshake


@pytest.mark.skipif(sys.platform == "win32", reason="SO_LINGER has another layout on Windows")
@pytest.mark.parametrize("resets", [False, True])
def test_a_connection_that_breaks_at_once_is_closed_without_an_error(
    monkeypatch: pytest.MonkeyPatch, resets: bool
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        connection = socket.create_connection(listener.getsockname(), 10)
        with listener.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
    assert select.select([connection], [], [], 10)[0]
    monkeypatch.setattr(handshake, "_connect", lambda _address: connection)
    handshake.check_key("127.0.0.1:1")
    # A socket that was left open causes a warning here, which fails the test.
    gc.collect()
    assert connection.fileno() == -1
