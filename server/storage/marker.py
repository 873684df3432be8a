"""The file that marks a folder as a state directory, and counts how often a server has started there."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

from paramserver.snapshots.snapshot import FORMAT
from paramserver.wire.errors import StateError

MARKER_FILE = "server.json"


def marker_text(starts: int, format_version: int = FORMAT) -> str:
    """Return the content of the marker after this number of starts."""
    body = {"format": format_version, "starts": starts}
    return json.dumps({**body, "sha256": hashlib.sha256(json.dumps(body).encode()).hexdigest()}) + "\n"


def read_marker(marker: Path) -> int:
    """Return the number of earlier starts.

    Raises:
        StateError: if the file is damaged, or has a newer format.
    """
    text = marker.read_bytes()
    try:
        content = json.loads(text)
        format_version = content["format"]
        starts = content["starts"]
        is_intact = text == marker_text(starts, format_version).encode()
    except (ValueError, KeyError, TypeError):
        is_intact = False
    if not is_intact:
        raise StateError(f"{marker} is damaged: {text[:100]!r}; move the directory away to start again")
    if format_version > FORMAT:
        raise StateError(
            f"{marker} has format {format_version}, this program reads up to format {FORMAT}; use a newer one"
        )
    return int(starts)
