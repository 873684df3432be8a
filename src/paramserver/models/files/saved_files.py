"""The names of the files that describe a run and its result, and the writer of θ. `tabular.saved_model` reads them."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

from paramserver.system.new_files import atomically, remove_unfinished
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job
from paramserver.wire.migrations import earlier_command, upgrade_job_text
from paramserver.wire.progress import reading
from paramserver.wire.tensors.overwrites import unchanged
from paramserver.wire.tensors.tensor_file import file_pieces, make_header, why_unstorable

JOB_FILE = "job.json"
DATA_FILE = "data.json"
SCALING_FILE = "scaling.safetensors"
THETA_FILE = "theta.safetensors"
CODE_FILE = "code.json"

#: For a launched program, `JOB_FILE` has only this key, whose value is the `Command`.
COMMAND_KEY = "command"

#: The extension of files with the objects of a running program; see `models.loading.session_objects`.
PICKLE_SUFFIX = ".pickle"


def stored_command(run: Path) -> dict[str, Any] | None:
    """Return the fields of the command in the run directory of a launched program; None for any other folder."""
    with suppress(OSError, ValueError, KeyError, TypeError, RecursionError):
        return dict(json.loads((run / JOB_FILE).read_text(encoding="utf-8"))[COMMAND_KEY])
    return earlier_command(run)


def stored_job(folder: Path) -> Job:
    """Return the job of a saved model or a run.

    Raises:
        OSError, ValueError, JobError: if the file cannot be read, or is damaged.
    """
    return Job.from_json(upgrade_job_text((folder / JOB_FILE).read_text(encoding="utf-8")))


def check_format(path: Path) -> None:
    """Check that `write_theta` knows the file extension.

    Raises:
        RequestError: if it does not.
    """
    if path.suffix not in _FORMATS:
        raise RequestError(f"{path}: unknown file extension {path.suffix!r}; allowed are {' and '.join(_FORMATS)}")


def write_theta(path: Path, theta: Mapping[str, NDArray[Any]], metadata: Mapping[str, str] | None = None) -> None:
    """Write named tensors as `.npz` or `.safetensors`, by the extension of `path`. The same θ gives the same bytes.

    Only a `.safetensors` file keeps the `metadata`.

    Raises:
        RequestError: if the extension is unknown, the file cannot be written, or θ is from an overwritten file.
    """
    check_format(path)
    if reason := why_unstorable(theta):
        raise RequestError(f"{path}: cannot be written: {reason}")
    remove_unfinished(path)
    try:
        with atomically(path) as file, unchanged(theta.values()):
            _FORMATS[path.suffix](file, theta, metadata or {})
    except OSError as error:
        raise RequestError(f"{path}: cannot be written: {error.strerror or error}") from None


def _write_npz(file: BinaryIO, theta: Mapping[str, NDArray[Any]], _metadata: Mapping[str, str]) -> None:
    # np.savez takes names as keyword arguments and so does not allow a tensor named "file".
    with zipfile.ZipFile(file, "w") as archive:
        for name, values in theta.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                np.lib.format.write_array(member, values, allow_pickle=False)


def _write_safetensors(file: BinaryIO, theta: Mapping[str, NDArray[Any]], metadata: Mapping[str, str]) -> None:
    tensors = {name: np.asarray(values) for name, values in theta.items()}
    try:
        header = make_header(tensors, metadata)
    except ValueError as error:
        raise OSError(str(error)) from None
    with reading(header.file_bytes, "writing the parameters") as report:
        for piece in file_pieces(header, tensors):
            file.write(piece)
            report(file.tell())


_FORMATS: dict[str, Callable[..., None]] = {".npz": _write_npz, ".safetensors": _write_safetensors}
