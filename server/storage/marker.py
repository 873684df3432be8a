"""The file that marks a folder as a state directory, and counts how often a server has started there."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

from paramserver.snapshots.snapshot import FORMAT
from paramserver.wire.errors import StateError

MARKER = "server.json"


def marker_text(starts: int, written: int = FORMAT) -> str:
    """Return the content of the marker after this number of starts."""
    body = {"format": written, "starts": starts}
    return json.dumps({**body, "sha256": hashlib.sha256(json.dumps(body).encode()).hexdigest()}) + "\n"


def read_marker(marker: Path) -> int:
    """Return the number of earlier starts.

    Raises:
        StateError: if the file is damaged, or has a newer format.
    """
    text = marker.read_bytes()
    try:
        content = json.loads(text)
        written = content["format"]
        starts = content["starts"]
        is_intact = text == marker_text(starts, written).encode()
    except (ValueError, KeyError, TypeError):
        is_intact = False
    if not is_intact:
        raise StateError(f"{marker} is damaged: {text[:100]!r}; move the directory away to start again")
    if written > FORMAT:
        raise StateError(f"{marker} has format {written}, this program reads up to format {FORMAT}; use a newer one")
    return int(starts)
