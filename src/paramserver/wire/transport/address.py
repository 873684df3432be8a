"""Addresses of servers, and reasons why a server does not answer."""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from paramserver.system.sockets import HAS_UNIX_SOCKETS, unix_socket
from paramserver.wire.errors import RequestError, Unreachable
from paramserver.wire.security.keys import lacks_key, use_key_beside

DEFAULT_PORT = 50051
DEFAULT_SERVER = f"127.0.0.1:{DEFAULT_PORT}"

#: Replaces `DEFAULT_SERVER` for commands that need a server. `ps.connect` also reads it.
SERVER_VARIABLE = "PARAMSERVER_SERVER"

_HOST_PORT = re.compile(r"(?P<host>\[[0-9A-Fa-f:.]+(%[\w.\-]+)?\]|[A-Za-z0-9_.\-]+):(?P<port>[0-9]+)")

#: Where a server is: `host:port`, `unix:PATH`, `@FILE` for a file that contains the address, or a function that returns
#: the address. Files are read and functions called again before each attempt to connect, so the server may move. A
#: function may wait until the server is there; the timeouts of clients do not include this time.
Server = str | Callable[[], str]

#: How long `likely_cause` waits for an answer.
_PROBE_TIMEOUT_S = 1.0


def address_fault(address: str, lowest_port: int = 1) -> str:
    """Return what is wrong with an address; empty if it is `host:port`, `[ipv6]:port` or `unix:PATH`."""
    if address.startswith("unix:") and len(address) > len("unix:"):
        return "" if HAS_UNIX_SOCKETS else "this system has no Unix sockets; use 'host:port'"
    match = _HOST_PORT.fullmatch(address)
    if match is not None:
        fits = lowest_port <= int(match["port"]) <= 65535
        return "" if fits else f"the port must be a number from {lowest_port} to 65535"
    scheme, separator, rest = address.partition("://")
    hint = ""
    if separator:
        hint = f"; leave out '{scheme}://', as in {rest.rstrip('/')!r}"
    elif re.fullmatch(r":?[0-9]+", address):
        hint = f"; the host is missing, so try '127.0.0.1:{address.lstrip(':')}'"
    elif re.fullmatch(r"[A-Za-z0-9_.\-]+:?", address):
        hint = f"; the port is missing, so try '{address.rstrip(':')}:{DEFAULT_PORT}'"
    elif address.count(":") > 1 and re.fullmatch(r"\[?[0-9A-Fa-f:.]+\]?", address):
        hint = f"; an IPv6 address needs brackets and a port, as in '[::1]:{DEFAULT_PORT}'"
    return f"allowed are 'host:port' and 'unix:PATH'{hint}"


def check_address(address: str) -> str:
    """Return the address if it is valid, see `address_fault`.

    Raises:
        RequestError: if it is not.
    """
    if fault := address_fault(address):
        raise RequestError(f"address {address!r}: {fault}")
    return address


def check_addresses(text: str) -> list[str]:
    """Return the addresses of a list such as `coordinator:50051,other:50051`.

    Raises:
        RequestError: if one of them is invalid.
    """
    return [check_address(address) for address in text.split(",")]


def addresses_of(server: Server) -> list[str]:
    """Return the current address of a server; if several servers share θ, all of them, the coordinator first.

    If the address file belongs to a run, later connections to that server use the run's key.

    Raises:
        RequestError: if an address is invalid.
        Unreachable: if the file is missing or empty, or the function returns an empty string. Also if there is neither
            a key nor a server, so that callers wait: the first start of a server creates the key.
    """
    text = server() if callable(server) else server
    if not text and callable(server):
        raise Unreachable("the address of the server is not known yet")
    if text.startswith("@"):
        file = Path(text.removeprefix("@"))
        try:
            text = file.read_text(encoding="utf-8", errors="replace").strip()
        except OSError as error:
            raise Unreachable(f"there is no server address in {file}: {error.strerror}") from None
        if not text:
            raise Unreachable(f"there is no server address in {file}: the file is empty")
        for address in check_addresses(text):
            use_key_beside(file, address)
    addresses = check_addresses(text)
    if lacks_key(addresses[0]) and (cause := likely_cause(addresses[0])):
        raise Unreachable(f"no server answers at {addresses[0]}: {cause}")
    return addresses


def split_address(address: str) -> tuple[str, int]:
    """Return the host, without brackets, and the port of a TCP address."""
    host, _, port = address.rpartition(":")
    return host.removeprefix("[").removesuffix("]"), int(port)


def join_address(host: str, port: int | str) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host and not host.startswith("[") else f"{host}:{port}"


def port_of(address: str) -> int:
    """Return the port of an address; 0 for a Unix socket."""
    return 0 if address.startswith("unix:") else split_address(address)[1]


def likely_cause(address: str) -> str:
    """Return why no server answers at an address and what to do; empty if unknown.

    This looks up the name and tries to connect for up to a second.
    """
    if address.startswith("unix:"):
        return "" if _is_listening(address.removeprefix("unix:")) else "there is no such socket on this machine"
    host, port = split_address(address)
    try:
        socket.create_connection((host, port), _PROBE_TIMEOUT_S).close()
    except socket.gaierror as error:
        return _describe_unknown_host(host, error)
    except ConnectionRefusedError:
        if is_loopback(address):
            return (
                "no server listens there; if you stopped it, start it again with the same --listen and --state, or "
                f"start a new one with: paramserver serve --listen {address}"
            )
        return (
            f"no server listens on port {port} there, or it listens on 127.0.0.1, which only its own machine reaches; "
            f"start it there with --listen 0.0.0.0:{port}, and with the same --state if it ran before"
        )
    except TimeoutError:
        return f"{host} does not answer; is the address right, and does a firewall let port {port} through?"
    except OSError as error:
        return str(error.strerror or error)
    return ""


def check_name(address: str) -> None:
    """Look up the host of an address.

    Raises:
        Unreachable: if the name is unknown.
    """
    if not address.startswith("unix:"):
        host, port = split_address(address)
        try:
            socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except socket.gaierror as error:
            raise Unreachable(f"no server answers at {address}: {_describe_unknown_host(host, error)}") from None


def address_for_clients(address: str) -> str:
    """Return the address that clients use for a server that listens at `address`, such as `0.0.0.0:50051`."""
    host, _, port = address.rpartition(":")
    return join_address(own_host(), port) if host in ("0.0.0.0", "[::]") else address


def own_host() -> str:
    """Return the IP address of this machine's name, or the name if other machines have to look it up themselves.

    Other containers often do not know the name of this one. If the name has several addresses, the name is returned
    too, because only the other machine can find out which one it reaches. IPv6 counts only if there is no IPv4 address.
    """
    name = socket.gethostname()
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError):
            addresses = {ipaddress.ip_address(entry[4][0]) for entry in socket.getaddrinfo(name, None, family)}
            # Skip loopback addresses: Debian maps the machine's own name to one.
            if usable := [address for address in addresses if not address.is_loopback and not address.is_link_local]:
                return str(usable[0]) if len(usable) == 1 else name
    return name


def is_loopback(address: str) -> bool:
    """Return whether only this machine can connect to `host:port`."""
    entries = socket.getaddrinfo(*split_address(address), type=socket.SOCK_STREAM)
    return all(ipaddress.ip_address(entry[4][0]).is_loopback for entry in entries)


def _describe_unknown_host(host: str, error: socket.gaierror) -> str:
    return f"this machine does not know the name {host!r} ({error.strerror})"


def _is_listening(path: str) -> bool:
    with unix_socket() as probe:
        return probe.connect_ex(path) == 0
