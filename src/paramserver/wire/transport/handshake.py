"""Finds out whether a connection fails because the server has a different key."""

from __future__ import annotations

import contextlib
import socket
import ssl

from paramserver.system.sockets import unix_socket
from paramserver.wire.errors import RequestError
from paramserver.wire.security.certificates import TLS_NAME, Certificate
from paramserver.wire.security.keys import KEY_VARIABLE, named_key, own_certificate
from paramserver.wire.transport.address import split_address

#: Longest wait for each answer of the server.
_RESPONSE_TIMEOUT_S = 1.0


def check_key(address: str) -> None:
    """Check that a server has this process's key. Do nothing if no server answers at the address.

    Raises:
        RequestError: if the server has a different key, or if only one side uses `--insecure`.
    """
    certificate = own_certificate(address)
    context = ssl.create_default_context(cadata="" if certificate is None else certificate.authority.decode())
    context.set_alpn_protocols(["h2"])
    if certificate is None:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    with contextlib.suppress(OSError), _connect(address) as connection:
        try:
            _handshake(context, connection)
        except ssl.SSLCertVerificationError:
            if (key_name := _user_key_name(certificate)) is not None:
                raise RequestError(
                    f"the server at {address} has a different key than the one that has made your key {key_name}. "
                    "Check the address, or ask an admin of that server for a new key"
                ) from None
            raise RequestError(
                f"the server at {address} has a different key. If it is your server, run `paramserver key` on its "
                f"machine, and set {KEY_VARIABLE} here to the key that it prints. If it belongs to a run of yours, "
                "connect to @RUN_DIR/logs/server.address instead"
            ) from None
        except ssl.SSLError as error:
            # Report only a plaintext server. Other TLS errors may just mean that the server is shutting down.
            if certificate is None or error.reason != "WRONG_VERSION_NUMBER":
                return
            raise RequestError(
                f"the server at {address} runs without encryption, so it cannot prove that it has your key. If it "
                "is your server, restart it without --insecure. To connect anyway, use --insecure here too"
            ) from None
        if certificate is None:
            raise RequestError(
                f"the server at {address} accepts only connections with its key. Connect without --insecure. If the "
                f"server is on another machine, also set {KEY_VARIABLE} to the key that `paramserver key` prints there"
            )


def _handshake(context: ssl.SSLContext, connection: socket.socket) -> None:
    """Do a TLS handshake. `wrap_socket` would leave its socket open if the server has already reset the connection."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context.wrap_bio(incoming, outgoing, server_hostname=TLS_NAME)
    while True:
        with contextlib.suppress(ssl.SSLWantReadError):
            tls.do_handshake()
            break
        connection.sendall(outgoing.read())
        if not (received := connection.recv(1 << 16)):
            raise ConnectionResetError("the server has closed the connection")
        incoming.write(received)
    connection.sendall(outgoing.read())


def _user_key_name(certificate: Certificate | None) -> str | None:
    """Return the name of the user's key, if it is a named one and has this certificate."""
    # Ignore a missing user key: a run's process may have only the run's key.
    with contextlib.suppress(RequestError):
        if (key := named_key()) is not None and key.certificate == certificate:
            return key.holder.name
    return None


def _connect(address: str) -> socket.socket:
    if address.startswith("unix:"):
        connection = unix_socket()
        connection.settimeout(_RESPONSE_TIMEOUT_S)
        try:
            connection.connect(address.removeprefix("unix:"))
        except OSError:
            connection.close()
            raise
        return connection
    return socket.create_connection(split_address(address), _RESPONSE_TIMEOUT_S)
