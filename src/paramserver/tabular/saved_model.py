"""The files of a saved model: the job, the columns and scaling of its data, and its parameters.

    format.json           the version of these files
    job.json              what was trained
    data.json             columns, categories and classes of the training data
    scaling.safetensors   `mean` and `deviation` of each column, if the job needs them
    theta.safetensors     the parameters, with the embedding tables

Every run directory has these files too.
"""

from __future__ import annotations

import json
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np
from google.protobuf.json_format import ParseDict, ParseError
from numpy.typing import NDArray

from paramserver.models.loading.error_text import safe_error_text
from paramserver.system.mapped_files import content_of
from paramserver.system.new_files import atomically, remove_unfinished
from paramserver.tabular.encoding import Encoding, Standardizer
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobError, RequestError
from paramserver.wire.job.schema import Job
from paramserver.wire.progress import reading
from paramserver.wire.tensors.embeddings import load_tensors
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.overwrites import unchanged
from paramserver.wire.tensors.tensor_file import file_pieces, make_header
from paramserver.wire.versions import advice_on_writer, check_folder

JOB_FILE = "job.json"
DATA_FILE = "data.json"
SCALING_FILE = "scaling.safetensors"
THETA_FILE = "theta.safetensors"


class SavedModel(NamedTuple):
    """A trained model without its code."""

    job: Job
    encoding: Encoding
    theta: dict[str, Array]


def read_saved(folder: Path) -> SavedModel:
    """Read a saved model.

    Raises:
        RequestError: if it has another format, a file is missing or damaged, or this worker may not read it.
    """
    job, encoding = read_description(folder)
    return SavedModel(job, encoding, read_theta(folder))


def read_description(folder: Path) -> tuple[Job, Encoding]:
    """Read a saved model without its parameters, which may be large.

    Raises:
        RequestError: as `read_saved`.
    """
    check_folder(folder)
    with _translate_read_errors(folder):
        job = Job.from_json((folder / JOB_FILE).read_text(encoding="utf-8"))
        if job.is_script:
            raise RequestError(
                f"{folder} contains the run of a script or a program, so it has no model that paramserver can load. A "
                f"program's parameters are in {THETA_FILE} and theta.npz"
            )
        stats = ParseDict(json.loads((folder / DATA_FILE).read_text(encoding="utf-8"))["stats"], pb.DatasetStats())
        scaling = read_tensors(folder / SCALING_FILE) if (folder / SCALING_FILE).exists() else None
        standardizer = None
        if scaling is not None:
            mean = scaling["mean"]
            standardizer = Standardizer(mean, scaling.get("deviation", np.ones_like(mean)))
    return job, Encoding(job.data, stats, standardizer)


def read_theta(folder: Path) -> dict[str, Array]:
    """Read the parameters of a saved model.

    Raises:
        RequestError: as `read_saved`.
    """
    with _translate_read_errors(folder):
        return read_tensors(folder / THETA_FILE)


@contextmanager
def _translate_read_errors(folder: Path) -> Iterator[None]:
    """Turn read errors into a `RequestError` that names the model's folder."""
    try:
        yield
    except FileNotFoundError as error:
        raise RequestError(
            f"{folder} has no trained model: {Path(error.filename or THETA_FILE).name} is missing. Give the run "
            "directory of a finished run, or a directory that result.save has written"
        ) from None
    except JobError as error:
        # A later version may have added a setting without changing the format.
        raise JobError(f"{error}{advice_on_writer(folder)}") from None
    except (OSError, ValueError, KeyError, TypeError, RecursionError, ParseError) as error:
        raise RequestError(
            f"{folder} has no readable model: {safe_error_text(error)}{advice_on_writer(folder)}"
        ) from None


def read_tensors(path: Path) -> dict[str, Array]:
    """Read named tensors from a `.safetensors` or `.npz` file. Large tensors of the former are read-only views of it.

    Raises:
        RequestError: if it is malformed.
        FileNotFoundError: if it does not exist.
    """
    try:
        if path.suffix == ".safetensors":
            return load_tensors(content_of(path))
        archive = np.load(path, allow_pickle=False)
        if not isinstance(archive, np.lib.npyio.NpzFile):
            raise RequestError(f"{path}: a .npz or .safetensors file with named tensors is expected")
        return dict(archive)
    except ValueError as error:
        raise RequestError(f"{path}: no readable tensors: {safe_error_text(error)}") from None


def redact_private_model(saved: SavedModel) -> SavedModel:
    """Return a private model without the checksums of its data or the notes about the data. Both could reveal a row."""
    sections = saved.job.model_dump(exclude={"versions", "project"})
    # Hide the file names as well, because temporary files have checksums in their names.
    sections["data"] |= {key: f"hidden {key}" for key in ("source", "validation", "test") if sections["data"][key]}
    job = Job.from_dict(sections)
    stats = pb.DatasetStats()
    stats.CopyFrom(saved.encoding.stats)
    stats.ClearField("notes")
    stats.ClearField("sites")
    stats.ClearField("source_version")
    return SavedModel(job, Encoding(job.data, stats), saved.theta)


def check_format(path: Path) -> None:
    """Check that `write_theta` knows the file extension.

    Raises:
        RequestError: if it does not.
    """
    if path.suffix not in _FORMATS:
        raise RequestError(f"{path}: unknown file extension {path.suffix!r}; allowed are {' and '.join(_FORMATS)}")


def write_theta(path: Path, theta: Mapping[str, NDArray[Any]]) -> None:
    """Write named tensors as `.npz` or `.safetensors`, by the extension of `path`. The same θ gives the same bytes.

    Raises:
        RequestError: if the extension is unknown, the file cannot be written, or θ is from an overwritten file.
    """
    check_format(path)
    remove_unfinished(path)
    try:
        with atomically(path) as file, unchanged(theta.values()):
            _FORMATS[path.suffix](file, theta)
    except OSError as error:
        raise RequestError(f"{path}: cannot be written: {error.strerror or error}") from None


def _write_npz(file: BinaryIO, theta: Mapping[str, NDArray[Any]]) -> None:
    # np.savez takes names as keyword arguments and so does not allow a tensor named "file".
    with zipfile.ZipFile(file, "w") as archive:
        for name, values in theta.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                np.lib.format.write_array(member, values, allow_pickle=False)


def _write_safetensors(file: BinaryIO, theta: Mapping[str, NDArray[Any]]) -> None:
    tensors = {name: np.asarray(values) for name, values in theta.items()}
    try:
        header = make_header(tensors)
    except ValueError as error:
        raise OSError(str(error)) from None
    with reading(header.file_bytes, "writing the parameters") as report:
        for piece in file_pieces(header, tensors):
            file.write(piece)
            report(file.tell())


_FORMATS = {".npz": _write_npz, ".safetensors": _write_safetensors}
