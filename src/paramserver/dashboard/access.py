"""Keeps other web sites from reading the page through the user's browser.

A site can open a websocket to any address, but the browser then names that site in the header `Origin`. A site can
also point its own name at this machine (DNS rebinding), but the browser then has that name in the header `Host`.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection
from urllib.parse import urlsplit


def refusal(host: str, origin: str | None, names: Collection[str]) -> str:
    """Return why a request with these headers is refused; empty if it is not.

    Args:
        names: the host names of the page, in lower case. IP addresses are always allowed, since they cannot be rebound.
    """
    try:
        name, caller = urlsplit(f"//{host}").hostname or "", None if origin is None else urlsplit(origin).netloc
    except ValueError:
        return "the request has a malformed Host or Origin"
    if name not in names and not _is_address(name):
        return f"the dashboard does not answer to the name {name!r}: use its IP address, or start it with --allow-host"
    if caller is not None and caller.lower() != host.lower():
        return f"a page from {origin!r} may not read the dashboard"
    return ""


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
