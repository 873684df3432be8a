"""Notes for the user: guesses about the data, and warnings from the job's code. Workers send them to the server."""

from __future__ import annotations

import re

#: Maximum number of notes about the data.
MAX_NOTES = 20
#: Maximum number of warnings from a worker.
MAX_WARNINGS = 10
#: Maximum number of characters in a warning.
MAX_WARNING_CHARS = 500

#: Begins the note that says whether `task.start` has carried the optimizer's state. This note is not a warning.
START_NOTE_PREFIX = "start: "

_SITE_PREFIX = "site {}, "


def left_out_note(missing: str, rows: int) -> str:
    """Return the note on rows that this value of `data.missing` has left out."""
    return f"rows {'with an empty cell' if missing == 'drop' else 'without a label'} are left out ({rows} in all)"


def site_note(site: str, note: str) -> str:
    """Return a note with the name of its site in front, as in "site b2, test.csv: …"."""
    return _SITE_PREFIX.format(site) + note


def warning_pattern(warning: str) -> str:
    """Return the text with every number replaced by 0, since warnings often differ only in a value or a batch size.

    The name that `site_note` has added is kept.
    """
    match = re.match(_SITE_PREFIX.format(".+?"), warning)
    site = match[0] if match else ""
    return site + re.sub(r"\d+", "0", warning.removeprefix(site))
