"""Recognises keys in the content of files, so that they are neither sent nor replaced."""

from __future__ import annotations

import base64
import re
from collections.abc import Callable
from contextlib import suppress

from paramserver.wire.errors import RequestError
from paramserver.wire.security.keys import accepted_keys

#: A named key, and a server's key that is assigned to its variable.
_EMBEDDED_KEY_PATTERNS = (
    re.compile(rb":[0-9a-f]{16}:[\w-]{400}"),
    re.compile(rb"PARAMSERVER_(RUN_)?KEY\W{1,6}[\w-]{43}(?![\w-])"),
)

#: A key file of a server: 32 bytes in Base64, and a date if the key is old.
#: Random text has many letters of both cases, unlike names and hashes.
_KEY_FILE_PATTERN = re.compile(
    rb"(?=[\w-]{42}[AEIMQUYcgkosw048](\s*\Z| \d{4}-))(?=([^a-z ]*[a-z]){5})(?=([^A-Z ]*[A-Z]){5})"
)


def key_search() -> Callable[[bytes], bool]:
    """Return a function that says whether bytes contain the user's key, or text in the form of a key."""
    user_keys = []
    with suppress(RequestError):
        user_keys = [base64.urlsafe_b64encode(key).rstrip(b"=") for key in accepted_keys()]

    def has_key(content: bytes) -> bool:
        has_form = _KEY_FILE_PATTERN.match(content) is not None or any(
            form.search(content) for form in _EMBEDDED_KEY_PATTERNS
        )
        return has_form or any(key in content for key in user_keys)

    return has_key
