"""Decides which requests the dashboard answers.

Every path begins with a random secret, which keeps other accounts out. A cookie would not, because browsers send
cookies to every port of a host.

Other web sites are refused even if they know the secret. If a site opens a websocket, the browser names it in
`Origin`. If it points its own name at this machine (DNS rebinding), the browser has that name in `Host`.
"""

from __future__ import annotations

import hmac
import ipaddress
from collections.abc import Collection
from typing import NamedTuple
from urllib.parse import urlsplit


class RequestFilter(NamedTuple):
    """What a request must match. Host names are in lower case."""

    secret: str
    #: The names of this machine. IP addresses are always allowed, since they cannot be rebound.
    own_names: Collection[str]
    #: The names from `--allow-host`. They also count as origins, because a proxy may replace `Host`.
    allowed_names: Collection[str]

    def refusal(self, host: str, origin: str | None, secret: str) -> str:
        """Return why a request is refused, and what to do about it; empty if it is not refused."""
        try:
            name = urlsplit(f"//{host}").hostname or ""
            caller = urlsplit(f"//{host}" if origin is None else origin)
        except ValueError:
            return "The request has a malformed Host or Origin. Check the settings of your proxy."
        if name not in (*self.own_names, *self.allowed_names) and not _is_address(name):
            return (
                f"The dashboard does not answer to the name {name!r}. Use its IP address, or start it with "
                f"--allow-host {name}"
            )
        if caller.netloc.lower() != host.lower() and caller.hostname not in self.allowed_names:
            return f"A page from {origin!r} may not read the dashboard. If this is your proxy, name it in --allow-host."
        if not hmac.compare_digest(secret.encode(), self.secret.encode()):
            return (
                f"The secret in this link is {'wrong' if secret else 'missing'}. Open the whole link that the "
                "dashboard printed when it started. The link changes with every start.\n"
                "With Docker Compose, `docker compose logs dashboard` shows the link.\n"
                "Behind a proxy, add the secret to the proxy's path, as in /proxy/8050/SECRET/. The proxy must remove "
                "its own path from each request."
            )
        return ""


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
