"""The record of how a run was started. Its signature says whether the code that the run names may be loaded."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from paramserver.system.new_files import write_text
from paramserver.tabular.readers.data_profile import DataProfile
from paramserver.tabular.saved_model import JOB_FILE
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import LENGTH_KEYS, Job
from paramserver.wire.security.keys import ensure_signing_key, is_signed, sign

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


class RunOrigin(NamedTuple):
    """How a run was started. A saved model has the defaults."""

    job_id: str = ""
    #: Directory that relative paths in the job start from.
    base: str = ""
    #: Number of worker processes on this machine; None if the job trains on a running server.
    workers: int | None = 0
    identity: RunIdentity = RunIdentity({}, {}, {})
    #: Where the directory was when this was written. The job names the files of objects by their absolute paths.
    folder: str = ""
    #: Made with the key of the user who started the run. Another user's job could run any code.
    signature: str = ""


class SignedRecord(NamedTuple):
    """The job of a run and how it was started. Each file is read only once, because others may be able to change it."""

    job: Job
    origin: RunOrigin


def write_origin(run: Path, origin: RunOrigin, job: str = "") -> None:
    """Write how a run was started. With the text of its job, sign both with this user's key.

    The text must come from this process, never from the directory, in which somebody else may have replaced it.
    """
    origin = origin._replace(folder=run.resolve().as_posix())
    signature = ""
    if job:
        # Create the key if necessary. In-process training does not need one, so it may not exist yet.
        ensure_signing_key()
        signature = sign(_signed_text(job, origin))
    fields = origin._asdict() | {"identity": origin.identity._asdict(), "signature": signature}
    write_text(run / ORIGIN_FILE, json.dumps(fields, indent=2) + "\n")


def read_origin(run: Path) -> RunOrigin:
    """Return how a run was started, without checking who wrote the record.

    Raises:
        OSError: if the file cannot be read.
        ValueError: if it is damaged.
    """
    try:
        fields = json.loads((run / ORIGIN_FILE).read_text(encoding="utf-8"))
        job, objects, length, name, (rows, nbytes, is_sparse) = RunIdentity(**fields["identity"])
        profile = DataProfile(int(rows), int(nbytes), bool(is_sparse))
        identity = RunIdentity(dict(job), dict(objects), dict(length), str(name), profile)
        # Accept only the length keys: they are merged into the job even without a valid signature, and other keys could
        # name code.
        if not all(key in LENGTH_KEYS and isinstance(n, int | float) for key, n in identity.first_length.items()):
            raise ValueError("first_length is not a number of epochs or steps")
        return RunOrigin(**fields | {"identity": identity})
    except (TypeError, KeyError, AttributeError, OverflowError, RecursionError) as error:
        raise ValueError(f"{type(error).__name__}: {error}") from None


def signed_record(run: Path) -> SignedRecord | None:
    """Return the job of a run and how it was started; None unless both can be read and have this user's signature."""
    # Without a key, `is_signed` raises an error, and nothing is trusted.
    with suppress(OSError, ValueError, TypeError, RequestError):
        job = (run / JOB_FILE).read_text(encoding="utf-8")
        origin = read_origin(run)
        if is_signed(_signed_text(job, origin), str(origin.signature)):
            return SignedRecord(_relocate_job(job, origin.folder, run.resolve()), origin)
    return None


def _relocate_job(job: str, before: str, now: Path) -> Job:
    """Return the job of a run that may have been moved or copied. Its former place may hold another run by now."""
    old, new = (json.dumps(f"{folder}/")[:-1] for folder in (before, now.as_posix()))
    return Job.from_json(job.replace(old, new))


def _signed_text(job: str, origin: RunOrigin) -> str:
    # JSON keeps the fields apart. The job refers to files of user code by the hash of their content.
    return json.dumps([job, *origin._replace(signature="")])
