"""The IP addresses of this machine."""

from __future__ import annotations

import ipaddress
import re
import socket
from contextlib import suppress
from pathlib import Path


def any_host() -> str:
    """Return the host to listen on for connections through any interface, with IPv6 if this machine has it."""
    return "::" if socket.has_dualstack_ipv6() else "0.0.0.0"


def own_hosts() -> list[str]:
    """Return the IP addresses of all interfaces that other machines might reach, IPv4 first."""
    found: list[ipaddress.IPv4Address | ipaddress.IPv6Address] = []
    with suppress(OSError):
        routes = Path("/proc/net/fib_trie").read_text(encoding="ascii")
        found += map(ipaddress.ip_address, re.findall(r"([\d.]+)\n +/32 host LOCAL", routes))
    with suppress(OSError):
        lines = Path("/proc/net/if_inet6").read_text(encoding="utf-8").splitlines()
        found += (ipaddress.ip_address(bytes.fromhex(line.split()[0])) for line in lines)
    return list(dict.fromkeys(str(each) for each in found if not (each.is_loopback or each.is_link_local)))


def host_towards(host: str, port: int) -> str:
    """Return the IP address from which this machine connects to the IP address `host`. Nothing is sent.

    Raises:
        OSError: if there is no route.
    """
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((host, port))
        return str(probe.getsockname()[0])
