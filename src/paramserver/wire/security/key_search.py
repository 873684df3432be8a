"""Finds the user's own key in the content of files, so that it is not passed on. Other secrets are not recognised."""

from __future__ import annotations

import base64
from collections.abc import Callable
from contextlib import suppress

from paramserver.wire.errors import RequestError
from paramserver.wire.security.keys import INSECURE, accepted_keys, encoded_key


def key_search() -> Callable[[bytes], bool]:
    """Return a function that says whether bytes contain the user's key, or an old one that is still accepted."""
    keys: set[bytes] = set()
    with suppress(RequestError):
        keys.update(base64.urlsafe_b64encode(key).rstrip(b"=") for key in accepted_keys())
        keys.add(encoded_key().encode())
    keys.discard(INSECURE.encode())
    return lambda content: any(key in content for key in keys)
