"""Keeps the client from waiting for an object store that only the workers can reach."""

from __future__ import annotations

import logging
import threading
import time
from contextlib import suppress

from paramserver.models.files.locations import display_name, is_remote, list_data
from paramserver.models.loading.access import Access
from paramserver.wire.errors import DataError

log = logging.getLogger(__name__)

#: The time limit for listing a URL. pyarrow's own retries can take minutes.
TIMEOUT_S = 8.0
#: After a failure, a URL is not tried again for this many times as long as the attempt took.
_PAUSE_FACTOR = 30

#: For each URL that has failed, the `time.monotonic` of its next attempt.
_retry_times: dict[str, float] = {}


def is_unreachable(name: str, access: Access) -> bool:
    """Return whether a name is a URL that this process cannot list within `TIMEOUT_S`."""
    if not is_remote(name):
        return False
    start = time.monotonic()
    if start < _retry_times.get(name, start):
        return True
    listed = threading.Event()

    def try_listing() -> None:
        with suppress(DataError, ValueError):
            list_data(name, access)
            listed.set()

    thread = threading.Thread(target=try_listing, name="list-url", daemon=True)
    thread.start()
    thread.join(TIMEOUT_S)
    if listed.is_set():
        return False
    log.info("%s cannot be listed from here, so only the workers check it", display_name(name, access))
    end = time.monotonic()
    _retry_times[name] = end + _PAUSE_FACTOR * (end - start)
    return True
