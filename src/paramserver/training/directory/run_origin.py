"""The record of how a run was started."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from paramserver.models.data_profile import DataProfile
from paramserver.system.new_files import write_text
from paramserver.wire.job.schema import LENGTH_KEYS
from paramserver.wire.migrations import upgrade_identity

ORIGIN_FILE = "origin.json"


class RunIdentity(NamedTuple):
    """The values that a call must match to continue a run."""

    #: The job, with the versions of its files, as `Job.non_defaults` returns it.
    job: Mapping[str, Any]
    #: The digests of the program's objects, by key. If training changes a model, it has two: before and after.
    objects: Mapping[str, Sequence[str]]
    #: `epochs` or `steps` as given in the first call. The run keeps the defaults that were chosen for this length.
    first_length: Mapping[str, float]
    #: The name that the user has given the job on a server; may be empty.
    name: str = ""
    #: What the first call knew about the data. The run keeps its defaults even if a later call sees more or less.
    profile: DataProfile = DataProfile()
    #: The version of Python that computed `objects`, such as "3.11"; empty if it is unknown.
    python: str = ""
    #: The keys that the first call has set itself; None if that is unknown. The run keeps its values of the others,
    #: even if a later version of paramserver has other defaults.
    given: Sequence[str] | None = None


class RunOrigin(NamedTuple):
    """How a run was started."""

    job_id: str = ""
    #: Directory that relative paths in the job start from.
    base: str = ""
    #: Number of worker processes on this machine; None if the job trains on a running server.
    workers: int | None = 0
    identity: RunIdentity = RunIdentity({}, {}, {})


def write_origin(run: Path, origin: RunOrigin) -> None:
    """Write how a run was started."""
    fields = origin._asdict() | {"identity": origin.identity._asdict()}
    write_text(run / ORIGIN_FILE, json.dumps(fields, indent=2) + "\n")


def read_origin(run: Path) -> RunOrigin:
    """Return how a run was started. Somebody else may have written the record.

    Raises:
        OSError: if the file cannot be read.
        ValueError: if it is damaged.
    """
    try:
        fields = json.loads((run / ORIGIN_FILE).read_text(encoding="utf-8"))
        job, objects, length, name, stored_profile, python, given = RunIdentity(**upgrade_identity(fields["identity"]))
        rows, nbytes, is_sparse, row_values = stored_profile
        given = None if given is None else [*map(str, given)]
        profile = DataProfile(int(rows), int(nbytes), bool(is_sparse), int(row_values))
        identity = RunIdentity(dict(job), dict(objects), dict(length), str(name), profile, str(python), given)
        # Accept only the length keys: they are merged into the job, and other keys could name code.
        if not all(key in LENGTH_KEYS and isinstance(n, int | float) for key, n in identity.first_length.items()):
            raise ValueError("first_length is not a number of epochs or steps")
        return RunOrigin(**fields | {"identity": identity})
    except (TypeError, KeyError, AttributeError, OverflowError, RecursionError) as error:
        raise ValueError(f"{type(error).__name__}: {error}") from None
