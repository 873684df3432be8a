"""Opens the TCP connection of a data channel.

The worker connects and sends its token, which tells the server whose connection it is; see `Welcome` and `Move`.
"""

from __future__ import annotations

import asyncio
import os
import socket

from paramserver.system.linux.namespaces import namespace
from paramserver.system.linux.progress import normalise_ip, sockets
from paramserver.system.sockets import disable_pacing, keep_alive
from paramserver.wire.transport.address import split_address
from paramserver.wire.transport.connection import Connection

#: The first bytes of a token tell the server whose connection it is. The rest, if any, encrypts what follows.
TOKEN_ID_BYTES = 16

#: The connection breaks if the peer does not answer for this long, as on the gRPC stream.
PEER_TIMEOUT_MS = 15_000

#: How long a worker tries to connect before falling back to gRPC, for example when a firewall drops packets.
CONNECT_TIMEOUT_S = 2.0


def connection_id(sock: socket.socket, is_server: bool) -> str:
    """Return an identifier of a TCP connection that is the same at both ends if they are on this machine.

    It consists of the network namespace and the worker's and server's addresses, which together are unique.
    If a proxy forwards the connection, the identifiers differ. The identifier is empty if the addresses are unknown.
    """
    if sock.family not in (socket.AF_INET, socket.AF_INET6) or not (network := namespace("net")):
        return ""
    try:
        ends = [sock.getsockname(), sock.getpeername()]
    except OSError:
        return ""
    return " ".join((network, *map(_address, reversed(ends) if is_server else ends)))


def _address(end: tuple[str, int]) -> str:
    return f"{normalise_ip(end[0])}:{end[1]}"


def open_connection(sock: socket.socket, token: bytes, is_server: bool) -> Connection:
    """Return a connection for a token. It is encrypted if the token includes a secret."""
    if len(token) == TOKEN_ID_BYTES:
        return Connection(sock)
    # Imported lazily, because `cryptography` is slow to load.
    from paramserver.wire.transport.encrypted import EncryptedConnection

    return EncryptedConnection(sock, token[TOKEN_ID_BYTES:], is_server)


async def connect(server: str, port: int, token: bytes) -> Connection:
    """Connect to a port of the server whose gRPC address is `server`, send the token, and return the connection.

    Raises:
        OSError: if it fails.
        TimeoutError: after `CONNECT_TIMEOUT_S` seconds.
    """
    loop = asyncio.get_running_loop()
    host, grpc_port = split_address(server)
    entries = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    # Try the address that gRPC connected to first, since the name may resolve to several interfaces.
    reached = {end.host for end in sockets((grpc_port,))}
    entries = sorted(entries, key=lambda entry: normalise_ip(str(entry[4][0])) not in reached)
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        for family, kind, protocol, _, address in entries:
            sock = socket.socket(family, kind, protocol)
            try:
                configure_socket(sock)
                await loop.sock_connect(sock, address)
                disable_pacing(sock)
                await loop.sock_sendall(sock, token[:TOKEN_ID_BYTES])
                return open_connection(sock, token, is_server=False)
            except OSError as error:
                sock.close()
                failure = error
            except BaseException:
                sock.close()
                raise
    raise failure


def explain_fallback(peer_name: str, server: str, port: int, error: OSError | None = None) -> str:
    """Explain why `peer_name` has no data channel and how to fix it. `error` is what `connect` raised, if anything."""
    if error is None:
        reason = "the server did not receive the connection"
    elif error.errno and error.errno > 0:
        reason = os.strerror(error.errno)
    else:
        reason = str(error) or "no answer"
    return (
        f"{peer_name} cannot reach port {port} of the server at {server} ({reason}) and uses gRPC, which is about "
        "half as fast for large models: choose that port with `paramserver serve --data-port PORT`, and open or "
        "forward it too"
    )


def configure_socket(sock: socket.socket) -> None:
    """Make a socket non-blocking, disable Nagle's algorithm, and enable keepalive to detect a dead peer."""
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    keep_alive(sock, PEER_TIMEOUT_MS)
