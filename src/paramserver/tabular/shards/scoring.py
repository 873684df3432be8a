"""Validation data, test data and new rows, encoded like the training data."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch, RowWeights
from paramserver.models.loading import session_objects
from paramserver.models.loading.access import Access
from paramserver.models.model import Model, classifies, has_custom_scores
from paramserver.tabular.encoding import Encoding, add_unknown_categories, warn_of_unknown_categories
from paramserver.tabular.readers.formats import known_columns, open_source, stream_source
from paramserver.tabular.shards.block_size import row_blocks
from paramserver.tabular.shards.conversion import (
    RowFilter,
    batch_labels,
    cast_checked,
    in_source_shape,
    normalised_weights,
    total_weight,
    weighted_by_class,
)
from paramserver.tabular.shards.label_statistics import class_factors, label_scaling
from paramserver.tabular.shards.privacy import privacy_aware_errors
from paramserver.tabular.shards.rounded_ids import rounding_notes
from paramserver.tabular.source import Source
from paramserver.tabular.sparse import Features, with_features
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import HeldOut, Job
from paramserver.wire.logs import warn_once
from paramserver.wire.statistics.labels import (
    format_labels,
    kind_of_labels,
    labels_of,
    unseen_classes_text,
)
from paramserver.wire.statistics.notes import left_out_note
from paramserver.worker.data.examples import all_examples, are_read_by_model

log = logging.getLogger(__name__)


class ScoringReader:
    """Makes one pass over data with labels, in blocks that are encoded like the training data.

    Rows that do not count are left out: those of weight 0, and those that `data.missing` would remove from the training
    data. Call `blocks` for each source, and then `finish`, which reports on the data as a whole.

    Args:
        job: the job.
        name: what messages call the data.
        encoding: the encoding of the training data.
        model: the job's model.
        key: what the data is for. Only validation applies `data.class_weight`.
    """

    def __init__(self, job: Job, name: str, encoding: Encoding, model: Model, key: HeldOut = "test") -> None:
        self._job = job
        self._name = name
        self._encoding = encoding
        self._model = model
        self._key = key
        self._filter = RowFilter(job.data.missing)
        self._has_rows = False
        self._lacks_weights = False
        self._unknown_categories = Counter[tuple[str, str]]()
        self._labelled_rows = 0
        #: Number of rows whose class the training data did not have, and the first such label.
        self._unseen_rows = 0
        self._unseen_label = ""

    def read_all(self, sources: Iterable[Source]) -> Iterator[Batch]:
        """Yield the blocks of all sources, and then `finish`."""
        for source in sources:
            yield from self.blocks(source)
        self.finish()

    def blocks(self, source: Source, rows: NDArray[np.int64] | None = None) -> Iterator[Batch]:
        """Yield ascending `rows` of a source, by default all, in blocks of bounded size. No block is empty.

        A model with custom scores gets a single block, see `has_custom_scores`.

        Raises:
            DataError: if the rows do not match the training data.
        """
        blocks: Iterable[NDArray[np.int64]]
        if has_custom_scores(self._model):
            blocks = [np.arange(source.rows) if rows is None else rows]
        else:
            blocks = row_blocks(source, self._encoding, self._model, rows)
        for block in blocks:
            if (batch := self._read(source, block)) is not None:
                yield batch

    def finish(self, may_be_empty: bool = False) -> tuple[str, ...]:
        """Log and return the notes on all rows that were read. Pass `may_be_empty` if the data has other rows too.

        Raises:
            DataError: if no row counts, or rows have a class that the training data did not have.
        """
        data = self._job.data
        self.check_classes()
        if not self._has_rows and not may_be_empty:
            self._filter.check_some_kept(self._name)
            raise DataError(f"{self._name}: the weights of all rows are 0, so there is nothing to score")
        notes = []
        if self._lacks_weights:
            notes.append(f"there is no column {data.weight!r} with weights, so all rows count alike")
        if self._filter.left_out:
            notes.append(left_out_note(data.missing, self._filter.left_out))
        notes = [f"{Path(self._name).name}: {note}" for note in notes]
        for note in notes:
            warn_once(log, note)
        warn_of_unknown_categories(self._unknown_categories)
        return tuple(notes)

    def check_classes(self) -> None:
        """Raise a `DataError` if any row so far has a class that the training data did not have."""
        if not self._unseen_rows:
            return
        stats = self._encoding.stats
        known = ", ".join(map(repr, stats.names[:10])) if stats.names else format_labels(labels_of(stats))
        problem = unseen_classes_text(known, self._unseen_rows, self._labelled_rows, self._unseen_label)
        raise DataError(f"{self._name}: {problem}")

    def _read(self, source: Source, rows: NDArray[np.int64]) -> Batch | None:
        """Return the rows that count; None if there are none, or if `finish` is going to refuse the data."""
        job = self._job
        stats = self._encoding.stats
        with privacy_aware_errors(job):
            selected = source.select(rows)
        if selected.weights is not None:
            selected = selected.only(np.flatnonzero(selected.weights))
        elif job.data.weight:
            self._lacks_weights = True
        selected = self._filter.apply(selected)
        if not len(selected.y):
            return None
        self._labelled_rows += len(selected.y)
        x = selected.x.read()
        add_unknown_categories(self._unknown_categories, self._encoding.unknown(x, source.categories))
        known = () if stats.names else labels_of(stats)
        dtype = np.dtype(job.train.dtype)
        y, numbers = batch_labels(selected.y, source, stats, known, dtype)
        batch = replace(batch_without_labels(x, source, self._encoding, job, self._name), y=y, numbers=numbers)
        if numbers is not None and stats.classes and (numbers < 0).any() and classifies(self._model, batch):
            self._count_unseen(selected.y[numbers < 0], source)
        if self._unseen_rows:
            return None
        weights = selected.weights
        if self._key == "validation" and job.data.class_weight:
            # Apply the class weights, so that validation measures the same loss that training minimises.
            weights = weighted_by_class(weights, class_factors(job.data, stats)[0], y, numbers)
        if weights is not None:
            total = float(weights.sum(dtype=np.float64))
            if not total:
                return None
            row_weights = RowWeights(normalised_weights(weights, batch.n, total, dtype), total / batch.n)
            batch = replace(batch, row_weights=row_weights)
        self._has_rows = True
        return batch

    def _count_unseen(self, labels: NDArray[Any], source: Source) -> None:
        if not self._unseen_rows:
            names = source.label_categories
            self._unseen_label = f"{labels[0]:g}" if names is None else repr(names[int(labels[0])])
        self._unseen_rows += len(labels)


def held_out_blocks(
    job: Job, encoding: Encoding, access: Access, model: Model, key: HeldOut = "test"
) -> Iterator[Batch]:
    """Yield `data.test` or `data.validation` in blocks. Examples that the model reads itself are one batch of indices.

    Raises:
        DataError: if the job has no such data, or they do not match the training data.
    """
    name = job.data.file_of(key)
    if not name:
        raise DataError(f"the job has no data.{key} to evaluate on")
    if are_read_by_model(encoding.stats):
        yield all_examples(job, name, model, access)
        return
    sources = sources_to_score(model, name, held_out_label(job, key), access, **known_columns(job, encoding.stats))
    reader = ScoringReader(job, name.removeprefix(session_objects.PREFIX), encoding, model, key)
    yield from reader.read_all(sources)


def sources_to_score(model: Model, name: str, label: str, access: Access, **choice: Any) -> Iterable[Source]:
    """Stream the data, unless the model needs all rows at once. The other arguments are those of `open_source`."""
    if has_custom_scores(model):
        return [open_source(name, label, access, **choice)]
    return stream_source(name, label, access, **choice)


def batch_without_labels(x: Features, source: Source, encoding: Encoding, job: Job, name: str) -> Batch:
    """Return rows of a source as a batch whose labels are 0, encoded like the training data; `name` is for errors.

    Raises:
        DataError: if they have a different number of columns from the training data.
    """
    stats = encoding.stats
    count = encoding.stats.features
    dtype = np.dtype(job.train.dtype)
    if encoding.is_hashed:
        if not source.is_hashed:
            raise DataError(f"{name}: data with the columns {', '.join(stats.columns)} is expected, as in training")
    elif not isinstance(x, np.ndarray):
        x = with_features(x, count)
    elif x.shape[1] != count:
        raise DataError(f"{name}: {x.shape[1]} features, but training has {count}")
    for note in rounding_notes(job, source, [x]).values():
        if note not in stats.notes:
            warn_once(log, note)
    x = cast_checked(encoding.apply(x, source.categories), encoding.dtype_of_features(dtype))
    return Batch(
        in_source_shape(x, source),
        np.zeros(x.shape[0], dtype),
        stats.classes,
        kind=kind_of_labels(stats),
        total=total_weight(stats),
        label_scaling=label_scaling(stats),
        hashed=encoding.hashed_columns,
    )


def held_out_label(job: Job, key: str) -> str:
    """Return the label setting for test or validation data: `data.label`, or empty if that names a file."""
    label = job.data.label
    name = job.data.file_of(key)
    if label.endswith(".npy") and name.endswith(".npy"):
        raise DataError(
            f"data.label = {label!r} labels the training rows; data.{key} = {name!r} has "
            "none: save it as .npz with x and y, or as .npy with the label as its last column"
        )
    return "" if label.endswith(".npy") else label
