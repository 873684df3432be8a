"""The file that marks a folder as a state directory, and counts how often a server has started there."""

from __future__ import annotations

import json
import logging
import time
from pathlib import Path

from paramserver.snapshots.files import FINISHED_FOLDER, snapshot_files
from paramserver.wire.errors import UnreadableFile
from paramserver.wire.versions import MARKER_FILE, STATE_FORMAT, is_sealed, sealed, writer

log = logging.getLogger(__name__)


def marker_text(starts: int) -> str:
    """Return the content of the marker after this number of starts."""
    return json.dumps(sealed({"format": STATE_FORMAT, "written_by": writer(), "starts": starts})) + "\n"


def is_state_directory(path: Path) -> bool:
    """Return whether a folder has the marker, or has lost it but holds snapshots. Raises `OSError`."""
    folders = (path, path / FINISHED_FOLDER)
    return (path / MARKER_FILE).exists() or any(folder.is_dir() and snapshot_files(folder) for folder in folders)


def read_marker(marker: Path) -> int:
    """Return the number of earlier starts, or a higher number if the file is damaged or missing.

    Call `check_state_directory` first. Otherwise the marker of a newer format would be replaced.

    Raises:
        UnreadableFile: if the file cannot be read.
    """
    try:
        if is_sealed(fields := dict(json.loads(marker.read_bytes()))):
            return int(fields["starts"])
    except (FileNotFoundError, ValueError, KeyError, TypeError, RecursionError):
        pass
    except OSError as error:
        raise UnreadableFile.of(marker, error) from None
    log.warning("%s is damaged or missing. It holds no result, so the server writes it again", marker)
    # The count only keeps lease terms from repeating. The hours since 1970 exceed any real count, and keep growing.
    return int(time.time() // 3600)
