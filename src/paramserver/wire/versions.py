"""The version of the protocol and of every stored format, and the checks that refuse the versions that are not known.

CONTRIBUTING.md says when to raise a number. What a release has stored must open in every later one; see `migrations`.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Literal

from paramserver.system.build import code_hash, commit
from paramserver.system.new_files import write_text
from paramserver.wire.errors import ProtocolError, StateError
from paramserver.wire.migrations import EARLIER_FORMATS, check_not_script, earlier_command

#: The version of the package, as in pyproject.toml. The installed metadata would be wrong in a process that outlives
#: an upgrade.
VERSION = "0.1.0"

#: What processes send each other, and what a worker computes for a job.
PROTOCOL = 25

#: A saved model: its files, and how it turns new data into features. Runs and snapshots contain models, so
#: `STATE_FORMAT` and `CACHE_FORMAT` must rise with it.
MODEL_FORMAT = 4

#: Run directories, state directories and backups, with everything in them: snapshots, logs, and the lists of jobs and
#: keys. It is separate from `MODEL_FORMAT`, so that saved models outlive changes to the server.
STATE_FORMAT = 16

#: Converted data in the cache: its files, and the interpretation of cells. Entries of another format are not used.
CACHE_FORMAT = 15

#: Describes a saved model or a run directory, as in `{"kind": "model", "format": 4, "written_by": "0.1.0+50a80a22f1"}`.
FORMAT_FILE = "format.json"

#: Marks a state directory, and has the keys `format` and `written_by` too.
MARKER_FILE = "server.json"

Kind = Literal["model", "run", "state"]

_ALTERNATIVES: dict[Kind, str] = {
    "model": "train the model again and save it in another directory",
    "run": "train again in another run directory",
    "state": "start again with an empty state directory",
}


def writer() -> str:
    """Return how stored files name this build: by its version and its commit, or else a hash of its code."""
    return f"{VERSION}+{commit() or f'code.{code_hash()}'}"


def describe_version() -> str:
    """Return the text of `paramserver --version`."""
    commit_text = f"commit {commit()}, " if commit() else ""
    return f"paramserver {VERSION} ({commit_text}code {code_hash()})"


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


def check_format(name: object, kind: Kind, number: object, written_by: object) -> None:
    """Refuse something stored in a format that this version cannot read; `number` is None if it has none.

    Raises:
        StateError: with `name`, both formats, the version that wrote it, and what the user can do.
    """
    if number in _readable_formats(kind):
        return
    has = f"format {number}" if isinstance(number, int) else "no format number"
    *earlier, newest = _readable_formats(kind)
    readable = f"the formats {', '.join(map(str, earlier))} and {newest}" if earlier else f"format {newest}"
    raise StateError(
        f"{name} has {has}, but this version of paramserver reads only {readable} and has changed "
        f"nothing: use {describe_writer(written_by)}, or {_ALTERNATIVES[kind]}"
    )


def describe_writer(written_by: object) -> str:
    """Return a phrase for the version that a file names as its writer. The file may be damaged or hostile."""
    if isinstance(written_by, str) and re.fullmatch(r"[\w.+!-]{1,40}", written_by, re.ASCII):
        version, _, build = written_by.partition("+")
        detail = build.replace(".", " ") if build.startswith("code.") else f"commit {build}"
        return f"the version that wrote it (paramserver {version}{f', {detail}' if build else ''})"
    return "the version that wrote it"


def advice_on_writer(folder: Path) -> str:
    """Return a sentence to add to an error about a model or a run, if another version wrote it; else nothing."""
    written_by = _read_fields(folder / FORMAT_FILE).get("written_by", writer())
    return "" if written_by == writer() else f". Try {describe_writer(written_by)}"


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
    is_run = fields.get("kind", "run" if looks_like_run else "model") == "run"
    kind: Kind = "run" if is_run else "model"
    check_format(f"the {kind} in {folder}", kind, fields.get("format"), fields.get("written_by"))
    if is_run and fields["format"] != STATE_FORMAT and earlier_command(folder) is None:
        check_not_script(f"the run in {folder}", _read_fields(folder / "job.json"), fields["format"])


def check_state_directory(folder: Path) -> object:
    """Refuse a state directory or a backup of an unknown format. The server replaces a missing or damaged marker.

    Returns:
        The format that the marker states, if any.

    Raises:
        StateError: see `check_format`.
    """
    fields = _read_fields(folder / MARKER_FILE)
    # If the checksum is right for a known format, then another number in the file is only damage.
    is_known = any(is_sealed(fields | {"format": number}) for number in _readable_formats("state"))
    if "format" in fields and not is_known:
        check_format(f"state directory {folder}", "state", fields["format"], fields.get("written_by"))
    return fields.get("format")


def sealed(fields: Mapping[str, object]) -> dict[str, object]:
    """Return the content of `MARKER_FILE` with its checksum."""
    body = {key: value for key, value in fields.items() if key != "sha256"}
    return {**body, "sha256": hashlib.sha256(json.dumps(body).encode()).hexdigest()}


def is_sealed(fields: Mapping[str, object]) -> bool:
    """Return whether the content of `MARKER_FILE` has the right checksum."""
    return fields == sealed(fields)


def write_format(folder: Path, kind: Literal["model", "run"]) -> None:
    """Record the format of a folder and this build, before this build writes any other file to it.

    Raises:
        OSError: if that fails.
    """
    fields = {"kind": kind, "format": _readable_formats(kind)[-1], "written_by": writer()}
    if fields != _read_fields(folder / FORMAT_FILE):
        write_text(folder / FORMAT_FILE, json.dumps(fields) + "\n")


def _readable_formats(kind: Kind) -> list[int]:
    """Return the formats that this version reads. The last is the one that it writes."""
    return [MODEL_FORMAT] if kind == "model" else [*EARLIER_FORMATS, STATE_FORMAT]


def _read_fields(file: Path) -> dict[str, object]:
    """Return the object in a JSON file; empty if there is none. A pipe, which would block, is not opened."""
    with suppress(OSError, ValueError, RecursionError):
        if file.is_file() and isinstance(fields := json.loads(file.read_bytes()), dict):
            return fields
    return {}
