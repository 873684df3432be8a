"""The file that marks a folder as a state directory, and counts how often a server has started there."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

from paramserver.wire.errors import StateError
from paramserver.wire.versions import STATE_FORMAT, VERSION


def marker_text(starts: int, written_by: str = VERSION) -> str:
    """Return the content of the marker after this number of starts, the last of them by version `written_by`."""
    body = {"format": STATE_FORMAT, "written_by": written_by, "starts": starts}
    return json.dumps({**body, "sha256": hashlib.sha256(json.dumps(body).encode()).hexdigest()}) + "\n"


def read_marker(marker: Path) -> int:
    """Return the number of earlier starts.

    Raises:
        StateError: if the file is damaged. Call `check_state_directory` first, or another format counts as damage.
    """
    text = marker.read_bytes()
    try:
        fields = json.loads(text)
        starts = fields["starts"]
        # A marker that has overwritten a longer one is padded with spaces.
        is_intact = text.rstrip(b" ") == marker_text(starts, fields["written_by"]).encode()
    except (ValueError, KeyError, TypeError):
        is_intact = False
    if not is_intact:
        raise StateError(f"{marker} is damaged: {text[:100]!r}; move the directory away to start again")
    return int(starts)
