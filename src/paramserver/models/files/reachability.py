"""Keeps the client from waiting for an object store that only the workers can reach."""

from __future__ import annotations

import logging
import re
import threading
import time
from contextlib import suppress

from pyarrow import fs

from paramserver.models.files import locations
from paramserver.models.loading.access import Access
from paramserver.wire.errors import DataError

log = logging.getLogger(__name__)

#: The time limit for the first answer. pyarrow's own retries can take minutes.
TIMEOUT_S = 8.0
#: After a failure, the pause before the next attempt is this multiple of the failed attempt's duration.
_PAUSE_FACTOR = 30

#: For each URL that has failed, the `time.monotonic` of its next attempt.
_retry_times: dict[str, float] = {}


def is_unreachable(name: str, access: Access) -> bool:
    """Return whether a name is a URL that this process cannot reach within `TIMEOUT_S`."""
    if not locations.is_remote(name):
        return False
    start = time.monotonic()
    if start < _retry_times.get(name, start):
        return True
    answered = threading.Event()

    def try_probe() -> None:
        with suppress(DataError, OSError, ValueError):
            _probe(name, access)
            answered.set()

    thread = threading.Thread(target=try_probe, name="probe-url", daemon=True)
    thread.start()
    thread.join(TIMEOUT_S)
    if answered.is_set():
        return False
    log.info("%s cannot be reached from here, so only the workers check it", locations.display_name(name, access))
    end = time.monotonic()
    _retry_times[name] = end + _PAUSE_FACTOR * (end - start)
    return True


def _probe(url: str, access: Access) -> None:
    """Look up the file or folder of a URL, without the part that has wildcards."""
    access.check_data_url(url)
    system, path = locations.file_system(url)
    if system.type_name == "s3":
        # Python cannot exit while a request to S3 is pending, so limit the retries. A URL has no option for them.
        _, (options,) = system.__reduce__()
        options["retry_strategy"] = fs.AwsStandardS3RetryStrategy(max_attempts=2)
        system = fs.S3FileSystem(**options)
    system.get_file_info(re.sub(r"/[^/]*[*?[].*", "", path))
