"""The file that marks a folder as a state directory, and counts how often a server has started there."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

from paramserver.wire.errors import StateError
from paramserver.wire.versions import STATE_FORMAT


def marker_text(starts: int) -> str:
    """Return the content of the marker after this number of starts."""
    body = {"format": STATE_FORMAT, "starts": starts}
    return json.dumps({**body, "sha256": hashlib.sha256(json.dumps(body).encode()).hexdigest()}) + "\n"


def read_marker(marker: Path) -> int:
    """Return the number of earlier starts.

    Raises:
        StateError: if the file is damaged. Call `check_state_directory` first, or another format counts as damage.
    """
    text = marker.read_bytes()
    try:
        starts = json.loads(text)["starts"]
        is_intact = text == marker_text(starts).encode()
    except (ValueError, KeyError, TypeError):
        is_intact = False
    if not is_intact:
        raise StateError(f"{marker} is damaged: {text[:100]!r}; move the directory away to start again")
    return int(starts)
