"""The IP addresses of this machine."""

from __future__ import annotations

import ipaddress
import socket


def any_host() -> str:
    """Return the host to listen on for connections through any interface, with IPv6 if this machine has it."""
    return "::" if socket.has_dualstack_ipv6() else "0.0.0.0"


def own_hosts() -> list[str]:
    """Return the IP addresses of all interfaces that other machines might reach, IPv4 first."""
    # Imported lazily, since few processes need it.
    import psutil

    entries = [entry for interface in psutil.net_if_addrs().values() for entry in interface]
    families = socket.AF_INET, socket.AF_INET6
    addresses = [
        ipaddress.ip_address(entry.address) for family in families for entry in entries if entry.family == family
    ]
    return list(dict.fromkeys(str(ip) for ip in addresses if not (ip.is_loopback or ip.is_link_local)))


def host_towards(host: str, port: int) -> str:
    """Return the IP address from which this machine connects to the IP address `host`. Nothing is sent.

    Raises:
        OSError: if there is no route.
    """
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((host, port))
        return str(probe.getsockname()[0])
