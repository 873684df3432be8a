"""The file that marks a folder as a state directory, and counts how often a server has started there."""

from __future__ import annotations

import json
import logging
import time
from pathlib import Path

from paramserver.snapshots.files import FINISHED_FOLDER, snapshot_files
from paramserver.wire.errors import UnreadableFile
from paramserver.wire.versions import MARKER_FILE, VERSION, marker_fields

log = logging.getLogger(__name__)


def marker_text(starts: int, written_by: str = VERSION) -> str:
    """Return the content of the marker after this number of starts, the last of them by version `written_by`."""
    return json.dumps(marker_fields(starts, written_by)) + "\n"


def is_state_directory(path: Path) -> bool:
    """Return whether a folder has the marker, or has lost it but holds snapshots. Raises `OSError`."""
    folders = (path, path / FINISHED_FOLDER)
    return (path / MARKER_FILE).exists() or any(folder.is_dir() and snapshot_files(folder) for folder in folders)


def read_marker(marker: Path) -> int:
    """Return the number of earlier starts, or a higher number if the file is damaged or missing.

    Call `check_state_directory` first. Otherwise a marker in another format is treated as damaged.

    Raises:
        UnreadableFile: if the file cannot be read.
    """
    try:
        text = marker.read_bytes()
        fields = json.loads(text)
        # A marker that has overwritten a longer one is padded with spaces.
        if text.rstrip(b" ") == marker_text(fields["starts"], fields["written_by"]).encode():
            return int(fields["starts"])
    except (FileNotFoundError, ValueError, KeyError, TypeError, RecursionError):
        pass
    except OSError as error:
        raise UnreadableFile.of(marker, error) from None
    log.warning("%s is damaged or missing. It holds no result, so the server writes it again", marker)
    # The count only keeps lease terms from repeating. The hours since 1970 exceed any real count, and keep growing.
    return int(time.time() // 3600)
