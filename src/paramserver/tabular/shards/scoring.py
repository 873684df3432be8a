"""Validation data, test data and new rows, encoded like the training data."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch, RowWeights
from paramserver.models.loading import session_objects
from paramserver.models.loading.access import ANY_FILE, Access
from paramserver.models.loading.model_names import load_model
from paramserver.models.model import Model, classifies
from paramserver.tabular.encoding import Encoding, warn_of_unknown_categories
from paramserver.tabular.readers.formats import known_columns, open_source
from paramserver.tabular.shards.conversion import (
    batch_labels,
    cast_checked,
    in_source_shape,
    normalised_weights,
    total_weight,
    usable_rows,
    weighted_by_class,
)
from paramserver.tabular.shards.label_statistics import class_factors, label_scaling
from paramserver.tabular.shards.privacy import privacy_aware_errors
from paramserver.tabular.source import SelectedRows, Source
from paramserver.tabular.sparse import Features, with_features
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import HeldOut, Job
from paramserver.wire.logs import warn_once
from paramserver.wire.statistics.labels import (
    format_labels,
    kind_of_labels,
    labels_of,
)
from paramserver.wire.statistics.notes import left_out_note
from paramserver.worker.data.examples import all_examples, are_read_by_model

log = logging.getLogger(__name__)


def open_test(
    job: Job,
    encoding: Encoding,
    access: Access = ANY_FILE,
    key: HeldOut = "test",
    model: Model | None = None,
) -> Batch:
    """Return `data.test` as one batch, see `read_test`.

    `key` names the source in the job's data section. `model` is the job's model, if it is already loaded.

    Raises:
        DataError: if the job has no such data, or they do not match the training data.
    """
    name = job.data.file_of(key)
    stats = encoding.stats
    if not name:
        raise DataError(f"the job has no data.{key} to evaluate on")
    model = model or load_model(job.task.use, job.task.options, access)
    if are_read_by_model(stats):
        return all_examples(job, name, model, access)
    source = open_source(name, _test_label(job, key), access, **known_columns(job, stats))
    return read_test(job, source, name.removeprefix(session_objects.PREFIX), encoding, model, key)


def read_test(
    job: Job,
    source: Source,
    name: str,
    encoding: Encoding,
    model: Model,
    key: HeldOut = "test",
    rows: NDArray[np.int64] | None = None,
) -> Batch:
    """Return `rows` of a source with labels, by default all, as one batch that is encoded like the training data.

    Rows that do not count are left out: those of weight 0, and those that `data.missing` would remove from the training
    data.

    Raises:
        DataError: if they do not match the training data; `name` is what the message calls them.
    """
    stats = encoding.stats
    dtype = np.dtype(job.train.dtype)
    with privacy_aware_errors(job):
        selected = _drop_zero_weight_rows(source.select(np.arange(source.rows) if rows is None else rows), name)
    notes = []
    if selected.weights is None and job.data.weight:
        notes.append(f"there is no column {job.data.weight!r} with weights, so all rows count alike")
    selected, count = usable_rows(selected, job.data.missing, name)
    x = selected.x.read()
    labels = selected.y
    weights = selected.weights
    if count:
        notes.append(left_out_note(job.data.missing, count))
    notes = [f"{Path(name).name}: {note}" for note in notes]
    for note in notes:
        warn_once(log, note)
    warn_of_unknown_categories(encoding.unknown(x, source.categories))
    known = () if stats.names else labels_of(stats)
    y, numbers = batch_labels(labels, source, stats, known, dtype)
    batch = replace(batch_without_labels(x, source, encoding, job, name), y=y, numbers=numbers, notes=tuple(notes))
    unseen = y[:0] if numbers is None or not stats.classes else np.flatnonzero(numbers < 0)
    if unseen.size and classifies(model, batch):
        raise _unseen_class_error(name, labels, unseen, source, stats)
    if key == "validation" and job.data.class_weight:
        # Apply the class weights, so that validation measures the same loss that training minimises.
        weights = weighted_by_class(weights, class_factors(job.data, stats)[0], y, numbers)
    if weights is None:
        return batch
    total = float(weights.sum(dtype=np.float64))
    return replace(batch, row_weights=RowWeights(normalised_weights(weights, len(y), total, dtype), total / len(y)))


def batch_without_labels(x: Features, source: Source, encoding: Encoding, job: Job, name: str) -> Batch:
    """Return rows of a source as a batch whose labels are 0, encoded like the training data; `name` is for errors.

    Raises:
        DataError: if they have a different number of columns from the training data.
    """
    stats = encoding.stats
    count = encoding.stats.features
    dtype = np.dtype(job.train.dtype)
    if not isinstance(x, np.ndarray):
        x = with_features(x, count)
    elif x.shape[1] != count:
        raise DataError(f"{name}: {x.shape[1]} features, but training has {count}")
    x = in_source_shape(cast_checked(encoding.apply(x, source.categories), dtype), source)
    y = np.zeros(x.shape[0], dtype)
    kind = kind_of_labels(stats)
    return Batch(x, y, stats.classes, kind=kind, total=total_weight(stats), label_scaling=label_scaling(stats))


def _unseen_class_error(
    name: str, y: NDArray[Any], unseen: NDArray[Any], source: Source, stats: pb.DatasetStats
) -> DataError:
    first = y[unseen[0]]
    if source.label_categories is not None:
        example = repr(source.label_categories[int(first)])
        known = ", ".join(map(repr, stats.names[:10]))
    else:
        example = f"{first:g}"
        known = format_labels(labels_of(stats))
    return DataError(
        f"{name}: training has the classes {known}, but {unseen.size} rows have others, such as {example}: leave out "
        "these rows, or add such rows to the training data"
    )


def _test_label(job: Job, key: str) -> str:
    """Return the label setting for the test data: `data.label`, or empty if that names a file."""
    label = job.data.label
    name = job.data.file_of(key)
    if label.endswith(".npy") and name.endswith(".npy"):
        raise DataError(
            f"data.label = {label!r} labels the training rows; data.{key} = {name!r} has "
            "none: save it as .npz with x and y, or as .npy with the label as its last column"
        )
    return "" if label.endswith(".npy") else label


def _drop_zero_weight_rows(rows: SelectedRows, where: str) -> SelectedRows:
    """Drop the rows of weight 0, which are treated as absent."""
    if rows.weights is None or rows.weights.all():
        return rows
    if not rows.weights.any():
        raise DataError(f"{where}: the weights of all rows are 0, so there is nothing to score")
    return rows.only(np.flatnonzero(rows.weights))
