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
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import numpy as np
from google.protobuf.json_format import ParseDict, ParseError

from paramserver.models.files.saved_files import (
    DATA_FILE,
    SCALING_FILE,
    THETA_FILE,
    stored_command,
    stored_job,
)
from paramserver.models.loading.error_text import safe_error_text
from paramserver.system.mapped_files import content_of
from paramserver.tabular.encoding import Encoding, Standardizer
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobError, RequestError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import load_tensors
from paramserver.wire.tensors.layout import Array
from paramserver.wire.versions import advice_on_writer, check_folder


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
    check_not_program(folder)
    with _translate_read_errors(folder):
        job = stored_job(folder)
        stats = ParseDict(json.loads((folder / DATA_FILE).read_text(encoding="utf-8"))["stats"], pb.DatasetStats())
        scaling = read_tensors(folder / SCALING_FILE) if (folder / SCALING_FILE).exists() else None
        standardizer = None
        if scaling is not None:
            mean = scaling["mean"]
            standardizer = Standardizer(mean, scaling.get("deviation", np.ones_like(mean)))
    return job, Encoding(job.data, stats, standardizer)


def check_not_program(folder: Path) -> None:
    """Raise `RequestError` if a folder is the run directory of a launched program."""
    if stored_command(folder) is not None:
        raise RequestError(
            f"{folder} contains the run of a program, so it has no model that paramserver can load. Its parameters "
            f"are in {THETA_FILE} and theta.npz"
        )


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
