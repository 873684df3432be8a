"""Describes the progress of reading, for the status and for a worker's log."""

from __future__ import annotations

#: Shorter reads are not displayed.
SHOWN_AFTER_S = 2.0

READING = "reading data"


def describe_reading(done_bytes: int, total_bytes: int, activity: str = READING) -> str:
    """Return a phrase such as "reading data: 25% of 1,200 MB". A total of 0 means that the size is not disclosed."""
    if not total_bytes:
        return activity
    return f"{activity}: {100 * done_bytes // total_bytes}% of {max(1, round(total_bytes / 1e6)):,} MB"
