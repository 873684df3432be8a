"""The version of the protocol and of every stored format, and the checks that refuse all other versions.

Nothing converts between versions. CONTRIBUTING.md says when to raise a number, and `tests/formats` notices if it was
forgotten.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Literal

from paramserver.system.new_files import write_text
from paramserver.wire.errors import ProtocolError, StateError

#: What processes send each other, and what a worker computes for a job.
PROTOCOL = 17

#: A saved model: its files, and how it turns new data into features. Runs and snapshots contain models, so
#: `STATE_FORMAT` and `CACHE_FORMAT` must rise with it.
MODEL_FORMAT = 4

#: Run directories, state directories and backups, with everything in them: snapshots, logs, the lists of jobs and keys,
#: and the states of scripts. It is separate from `MODEL_FORMAT`, so that saved models outlive changes to the server.
STATE_FORMAT = 11

#: Converted data in the cache: its files, and the interpretation of cells. Entries of another format are not used.
CACHE_FORMAT = 14

#: Says what a saved model or a run directory is, and in which format, as in `{"kind": "model", "format": 4}`.
FORMAT_FILE = "format.json"

#: Marks a state directory, and has the key `format` too.
MARKER_FILE = "server.json"

Kind = Literal["model", "run", "state"]

_ALTERNATIVES: dict[Kind, str] = {
    "model": "train the model again and save it in another directory",
    "run": "train again in another run directory",
    "state": "start again with an empty state directory",
}


def check_protocol(peer: str, protocol: int | None) -> None:
    """Refuse a peer that calls a server with another protocol; None if it names no version.

    Raises:
        ProtocolError: with both versions.
    """
    if protocol == PROTOCOL:
        return
    speaks = "names no protocol version" if protocol is None else f"speaks protocol {protocol}"
    older = "the server" if protocol is not None and protocol > PROTOCOL else peer
    raise ProtocolError(
        f"{peer} {speaks}, but the server speaks protocol {PROTOCOL}: upgrade {older}, so that both have the same "
        "version of paramserver"
    )


def check_format(name: object, kind: Kind, number: object) -> None:
    """Refuse something stored in another format; `number` is None if it has none.

    Raises:
        StateError: with `name`, both formats, and what the user can do.
    """
    if number == _format_of(kind):
        return
    has = f"format {number}" if isinstance(number, int) else "no format number"
    raise StateError(
        f"{name} has {has}, but this version of paramserver reads only format {_format_of(kind)} and has changed "
        f"nothing: use the version that wrote it, or {_ALTERNATIVES[kind]}"
    )


def check_folder(folder: Path) -> None:
    """Refuse a saved model or a run directory of another format. Any other folder passes, and so does a missing one.

    Raises:
        StateError: see `check_format`.
    """
    # Look for these files first: another process may be starting a run here, and it writes the number before them.
    is_model = all(os.path.exists(folder / name) for name in ("job.json", "data.json"))
    has_origin = os.path.exists(folder / "origin.json")
    if not (is_model or has_origin or os.path.exists(folder / FORMAT_FILE)):
        return
    fields = _read_fields(folder / FORMAT_FILE)
    looks_like_run = not is_model or os.path.exists(folder / "history.jsonl")
    if fields.get("kind", "run" if looks_like_run else "model") == "run":
        check_format(f"the run in {folder}", "run", fields.get("format"))
    else:
        check_format(f"the model in {folder}", "model", fields.get("format"))


def check_state_directory(folder: Path) -> None:
    """Refuse a state directory or a backup of another format. The server reports a missing or damaged marker itself.

    Raises:
        StateError: see `check_format`.
    """
    if "format" in (fields := _read_fields(folder / MARKER_FILE)):
        check_format(f"state directory {folder}", "state", fields["format"])


def write_format(folder: Path, kind: Literal["model", "run"]) -> None:
    """Record the format of a folder, before any other file is written to it.

    Raises:
        OSError: if that fails.
    """
    write_text(folder / FORMAT_FILE, json.dumps({"kind": kind, "format": _format_of(kind)}) + "\n")


def _format_of(kind: Kind) -> int:
    return MODEL_FORMAT if kind == "model" else STATE_FORMAT


def _read_fields(file: Path) -> dict[str, object]:
    """Return the object in a JSON file; empty if there is none. A pipe, which would block, is not opened."""
    with suppress(OSError, ValueError, RecursionError):
        if file.is_file() and isinstance(fields := json.loads(file.read_bytes()), dict):
            return fields
    return {}
