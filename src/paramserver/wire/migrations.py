"""Turns what earlier releases have stored into today's format. No other module knows an earlier format.

Nearly everything is converted in memory as it is read, so that reading changes no file, and the servers of a job need
not be upgraded together. These functions recognise an earlier form by its shape, and return today's form unchanged.
Only `upgrade_launch` moves files. CONTRIBUTING.md says how to add a format.

    format 8     `origin.json` lacks `row_values`, and many defaults differ. A launch keeps only its latest result
    8 and 12     a launch has an `origin.json`, a job instead of a command, and its state in `programs/ID/`
                 a program without a length has 10**15 steps; warnings are strings; the output has more columns
                 the log has the changes of averaged tensors instead of their values; there are scripts
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from safetensors import safe_open

from paramserver.system import disk
from paramserver.system.new_files import copy_files, write_text
from paramserver.wire.errors import StateError

#: The commit that released each earlier state format. Their files do not name it.
EARLIER_FORMATS = {8: "dd4388f3", 12: "15bb7c12"}

#: The attributes that our wrappers of a user's model have gained, by class. A run's digest of its model covers all
#: attributes of its day. Put a new entry first.
ADDED_ATTRIBUTES: list[dict[str, set[str]]] = [
    {
        "TorchModule": {"_is_deterministic", "_precision"},
        "JaxFunction": {"_is_deterministic", "_precision", "_compiled_loss"},
    },
]

_ENDLESS_STEPS = 10**15
_SCHEDULE_OPTIONS = {"decay_steps": "step", "decay_rate": "step", "final_learning_rate": "cosine"}
_THETA_FILES = "theta.safetensors", "theta.npz"


def upgrade_job(job: Any) -> Any:
    """Return the sections of a stored job in today's form. A malformed job is left for `Job` to refuse."""
    with suppress(AttributeError, TypeError, ValueError):
        train, optimizer = dict(job.get("train", {})), dict(job.get("optimizer", {}))
        schedule = optimizer.get("schedule")
        changed = {}
        if "program" in job and train.get("steps") == _ENDLESS_STEPS and schedule != "cosine":
            changed["train"] = {key: value for key, value in train.items() if key != "steps"}
        # The options of another schedule had no effect, and are now refused.
        if ignored := {key for key, owner in _SCHEDULE_OPTIONS.items() if key in optimizer and owner != schedule}:
            changed["optimizer"] = {key: value for key, value in optimizer.items() if key not in ignored}
        # Averaged tensors can no longer be rounded outside `sync`.
        if _pushes_values(job) and "wire" in job:
            changed["wire"] = {key: value for key, value in job["wire"].items() if value != "bf16"}
        return job | changed
    return job


def upgrade_job_text(text: str) -> str:
    """Like `upgrade_job`, for JSON."""
    with suppress(ValueError, RecursionError):
        job = json.loads(text)
        if (upgraded := upgrade_job(job)) != job:
            return json.dumps(upgraded)
    return text


def upgrade_record(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a job's record in today's form. A script that has ended stays in the list."""
    with suppress(ValueError, TypeError, RecursionError):
        if record["end"] and "script" in json.loads(record["job_json"]):
            commits = " or ".join(f"commit {commit} for format {number}" for number, commit in EARLIER_FORMATS.items())
            status, reason, *rest = record["end"]
            return {**record, "job_json": "", "end": (status, f"{reason}; it is a script, so use {commits}", *rest)}
    return {**record, "job_json": upgrade_job_text(record["job_json"])}


def _pushes_values(job: Mapping[str, Any]) -> bool:
    is_averaged = any(group.get("average") for group in job.get("optimizer", {}).get("groups", ()))
    return is_averaged and job.get("train", {}).get("mode", "sync") != "sync"


def upgrade_identity(identity: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entry `identity` of `origin.json` in today's form."""
    upgraded = {**identity, "job": upgrade_job(identity["job"])}
    if len(profile := identity["profile"]) == 3:
        # It is unknown which settings the user gave. Assume all but those whose defaults have changed since.
        keys = [f"{name}.{key}" for name in ("data", "train", "stop") for key in identity["job"].get(name, ())]
        given = [key for key in keys if key not in ("data.batch_size", "train.epochs", "train.reduce")]
        upgraded |= {"profile": [*profile, 0], "given": given}
    return upgraded


def earlier_attributes() -> Iterator[set[tuple[str, str]]]:
    """Yield the attributes that each earlier release lacked, with the names of their classes, the newest first."""
    lacking: set[tuple[str, str]] = set()
    for added in ADDED_ATTRIBUTES:
        lacking = lacking | {(kind, name) for kind, names in added.items() for name in names}
        yield lacking


def upgrade_output(piece: list[Any]) -> list[Any]:
    """Return a line of a job's output in today's form."""
    if len(piece) != 7:
        return piece
    number, _process, stream, data, _is_shown, worker, reported = piece
    return [number, stream, data, worker, reported]


def check_not_script(name: object, job: object, number: object) -> None:
    """Raise `StateError` for the job of a script, which was stored in the format `number`."""
    if isinstance(job, dict) and "script" in job and number in EARLIER_FORMATS:
        assert isinstance(number, int)
        raise StateError(
            f"{name} belongs to a script, which used `paramserver.torch.join`. This version has no scripts, and has "
            f"changed nothing: use commit {EARLIER_FORMATS[number]} of paramserver to read or continue it"
        )


def check_log(folder: Path, number: object, job: Mapping[str, Any], has_later_updates: Callable[[], bool]) -> None:
    """Raise `StateError` if the log in a state directory of the format `number` would be replayed wrongly."""
    if number in EARLIER_FORMATS and _pushes_values(job) and has_later_updates():
        assert isinstance(number, int)
        raise StateError(
            f"state directory {folder}: the server has crashed, and its log has changes of averaged tensors that only "
            f"commit {EARLIER_FORMATS[number]} of paramserver can apply. Nothing was changed. Start the server with "
            "that commit, stop it with SIGTERM, and then start this version"
        )


def earlier_command(run: Path) -> dict[str, Any] | None:
    """Return the fields of the `Command` of a launch that still needs `upgrade_launch`; None for anything else."""
    with suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
        origin, job = _read(run / "origin.json"), _read(run / "job.json")
        workers = int(origin["identity"]["objects"]["the number of ranks"][0])
        if "command" in job:
            return dict(job["command"])
        options = {
            key: job["script"][key] for key in ("module", "arguments", "name", "threads") if key in job["script"]
        }
        place = {"folder": origin["base"], "file": job["task"]["use"], "versions": job.get("versions", {})}
        return {**place, **options, "processes": workers, "workers": workers}
    return None


def earlier_version_id(identity: Mapping[str, str]) -> str:
    """Return the id that a `Command` with this identity used to have. Folders keep it, since programs may name them."""
    entries = {"the script" if key == "the program" else key: value for key, value in identity.items()}
    return hashlib.sha256(json.dumps(entries, sort_keys=True).encode()).hexdigest()[:12]


def upgrade_launch(run: Path) -> None:
    """Give the run directory of a launched program today's layout. The caller holds its lock.

    The caller must have written today's format number, because an earlier release would start again from step 0 once
    the state has moved. Every step can be repeated, and `origin.json` goes last. So the next call finishes one that
    was killed.

    Raises:
        OSError: if the disk fails.
    """
    if (command := earlier_command(run)) is None:
        return
    programs = run / "programs"
    for version in programs.glob("[0-9a-f]" * 12):
        _move_state(version)
        _upgrade_warnings(version / "result/result.json")
    identity = {key: values[0] for key, values in _read(run / "origin.json")["identity"]["objects"].items()}
    last = programs / earlier_version_id(identity)
    if last.is_dir() and (
        not (programs / "latest").exists() or (programs / "latest").read_bytes() == last.name.encode()
    ):
        _keep_result(run, last)
    write_text(run / "job.json", json.dumps({"command": command}, indent=2) + "\n")
    disk.sync_folder(run)
    (run / "origin.json").unlink()
    disk.sync_folder(run)


def _move_state(version: Path) -> None:
    last_run = version / "last-run"
    if not last_run.exists():
        ran_at = version.stat().st_mtime
        last_run.touch()
        os.utime(last_run, (ran_at, ran_at))
    state = version / "state"
    state.mkdir(mode=0o700, exist_ok=True)
    disk.sync_folder(version)
    for entry in [*version.iterdir()]:
        if entry.name not in ("last-run", "result", "state"):
            disk.replace(entry, state / entry.name)
    disk.sync_folder(state)
    disk.sync_folder(version)


def _upgrade_warnings(file: Path) -> None:
    with suppress(FileNotFoundError, ValueError):
        result = _read(file)
        if any(isinstance(text, str) for text in result.get("warnings", ())):
            result["warnings"] = [
                {"topic": "diverged" if text.startswith("the run diverged") else None, "text": text}
                for text in result["warnings"]
            ]
            write_text(file, json.dumps(result, indent=2) + "\n")


def _keep_result(run: Path, version: Path) -> None:
    """Copy the θ at the top of a run directory to its version, because the next version replaces it there."""
    if (version / "result/result.json").exists() or not all((run / name).exists() for name in _THETA_FILES):
        return
    result = {"status": "interrupted", "version": 0}
    with suppress(FileNotFoundError, ValueError):
        if "theta_sha256" in (last := _read(run / "result.json")):
            result = last
    with safe_open(run / _THETA_FILES[0], "numpy") as opened:
        names = {*opened.keys()}
    tables = sorted(name[:-5] for name in names if name.endswith(".keys") and f"{name[:-5]}.rows" in names)
    folder = version / "result"
    folder.mkdir(mode=0o700, exist_ok=True)
    copy_files([run / name for name in _THETA_FILES], folder)
    write_text(version.parent / "latest", version.name)
    for each in (folder, version, version.parent):
        disk.sync_folder(each)
    write_text(folder / "result.json", json.dumps({**result, "tables": tables}, indent=2) + "\n")
    disk.sync_folder(folder)


def _read(file: Path) -> dict[str, Any]:
    return dict(json.loads(file.read_bytes()))
