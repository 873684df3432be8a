"""The answer to "is this the same run?", for job files and scripts, on the client and on the server.

An identity maps names to values as text. It can be stored, sent and compared without the objects that it describes.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from typing import Any

from paramserver.wire.job.schema import Job

#: Marks a value as a digest. Error messages do not print digests.
DIGEST_PREFIX = "sha256:"

#: Marks an entry as a file. Only files present in both identities are compared: if the imports differ, so does the
#: importing file.
FILE_PREFIX = "file "

#: Key in `Loop.origin` for the number of shards per batch. Present only if the user set that number explicitly.
SHARDS_KEY = "shards"

#: The value of a file in `Loop.origin` if the run itself has written it. Its version is then not compared there.
WRITTEN = "written"

#: Placeholder for an entry that is missing from an identity.
MISSING_VALUE = "none"


def identity_of(job: Job) -> dict[str, str]:
    """Return the identity of a job: its settings, named as in `task.options.hidden`, and the versions of its files.

    A script has only its file or module, its arguments and its files. Arguments may hold secrets, so they are a digest.
    """
    files = {FILE_PREFIX + name: DIGEST_PREFIX + version for name, version in job.versions.items()}
    if job.script is not None:
        script = f"-m {job.script.module}" if job.script.module else job.task.use
        return {"the script": script, "the command line": _digest(job.script.arguments), **files}
    settings = dict(_flatten("", job.model_dump(mode="json", include=_SETTINGS, exclude={"task": {"start"}})))
    start = job.task.start
    return settings | {"task.start": _text(start) if isinstance(start, str) else _digest(start)} | files


def differences(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Return a phrase for each name whose value differs between two identities, sorted by name.

    Example:
        >>> differences({"lr": "0.001", "file net.py": "sha256:1f"}, {"lr": "0.1", "file net.py": "sha256:a0"})
        ['net.py has changed', 'lr is 0.1, not 0.001']
    """
    phrases = []
    for name in sorted(before.keys() | now.keys()):
        old = before.get(name, MISSING_VALUE)
        new = now.get(name, MISSING_VALUE)
        if old == new or (name.startswith(FILE_PREFIX) and not (name in before and name in now)):
            continue
        is_digest = old.startswith(DIGEST_PREFIX) or new.startswith(DIGEST_PREFIX)
        phrases.append(name.removeprefix(FILE_PREFIX) + (" has changed" if is_digest else f" is {new}, not {old}"))
    return phrases


_SETTINGS = {"task", "data", "train", "optimizer", "stop", "server", "wire", "privacy", "program"}


def _flatten(prefix: str, table: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _flatten(f"{prefix}{key}.", value)
        elif value is not None:
            yield prefix + key, _text(value)


def _text(value: Any) -> str:
    return json.dumps(value, sort_keys=True, ensure_ascii=False)


def _digest(value: Any) -> str:
    return DIGEST_PREFIX + hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()
