"""Reads a saved model: the job, the columns and scaling of its data, and its parameters.

    job.json              what was trained
    data.json             columns, categories and classes of the training data
    scaling.safetensors   `mean` and `deviation` of each column, if the job needs them
    theta.safetensors     the parameters

Every run directory has these files too.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import numpy as np
from google.protobuf.json_format import ParseError

from paramserver.data.encoding import Encoding, Standardizer
from paramserver.data.user.access import data_path
from paramserver.wire.errors import RequestError
from paramserver.wire.job import Job
from paramserver.wire.layout import Array
from paramserver.wire.renamed import stored_stats

JOB, DATA, SCALING, THETA = "job.json", "data.json", "scaling.safetensors", "theta.safetensors"


class SavedModel(NamedTuple):
    """A trained model without its code."""

    job: Job
    encoding: Encoding
    theta: dict[str, Array]


def read_saved(folder: Path) -> SavedModel:
    """Read a saved model.

    Raises:
        RequestError: if a file is missing or damaged, or this worker may not read it.
    """
    job, encoding = read_description(folder)
    return SavedModel(job, encoding, read_theta(folder))


def read_description(folder: Path) -> tuple[Job, Encoding]:
    """Read a saved model without its parameters, which may be large.

    Raises:
        RequestError: as `read_saved`.
    """
    with _reading(folder):
        job = Job.from_json((folder / JOB).read_text(encoding="utf-8"))
        stats = stored_stats(json.loads((folder / DATA).read_text(encoding="utf-8")))
        scaling = read_tensors(folder / SCALING) if (folder / SCALING).exists() else None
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
    with _reading(folder):
        return read_tensors(folder / THETA)


@contextmanager
def _reading(folder: Path) -> Iterator[None]:
    """Check that this worker may read a model, and name the model in errors."""
    for name in (JOB, DATA, SCALING, THETA):
        # A file can be a link to somewhere else.
        data_path(None, str((folder / name).absolute()))
    try:
        yield
    except FileNotFoundError as error:
        raise RequestError(
            f"{folder} has no trained model: {Path(error.filename or folder).name} is missing. Give the run directory "
            "of a finished run, or a directory that result.save has written"
        ) from None
    except (OSError, ValueError, KeyError, TypeError, RecursionError, ParseError) as error:
        raise RequestError(f"{folder} has no readable model: {error}") from None


def read_tensors(path: Path) -> dict[str, Array]:
    """Read named tensors from a `.safetensors` or `.npz` file.

    Raises:
        RequestError: if it is malformed.
        FileNotFoundError: if it does not exist.
    """
    from safetensors import SafetensorError
    from safetensors.numpy import load_file

    try:
        if path.suffix == ".safetensors":
            return load_file(path)
        found = np.load(path, allow_pickle=False)
        if not isinstance(found, np.lib.npyio.NpzFile):
            raise RequestError(f"{path}: a .npz or .safetensors file with named tensors is expected")
        return dict(found)
    except (SafetensorError, ValueError) as error:
        raise RequestError(f"{path}: no readable tensors: {error}") from None
