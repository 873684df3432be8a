"""The earlier model that a job starts from, see `task.start`.

Its parameters are mapped into the new model by the names of their features and classes.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.embeddings import declared_tables
from paramserver.models.framework_model import reads_examples
from paramserver.models.loading.access import Access
from paramserver.models.model import Model, Params, call, classifies
from paramserver.tabular.encoding import Encoding
from paramserver.tabular.linear_units import has_linear_shapes, to_training_units
from paramserver.tabular.saved_model import DATA, JOB, SCALING, THETA, read_description, read_tensors, read_theta
from paramserver.tabular.shards.warm_start_statistics import (
    add_earlier,
    class_places,
    feature_places,
    new_categories,
    new_classes,
    with_earlier_scaling,
)
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ModelError, RequestError, how_to_set
from paramserver.wire.job.schema import Job
from paramserver.wire.statistics.moments import Moments
from paramserver.wire.tensors.embeddings import Keys, Table, ascending, tensor_names, versions_name
from paramserver.wire.tensors.layout import Array

Places = NDArray[np.int64]


class WarmStart(NamedTuple):
    """What a job starts from."""

    #: The value of `task.start`.
    name: str
    #: The job that trained the parameters, and the encoding of its data; None for a file that belongs to no run.
    job: Job | None
    encoding: Encoding | None
    #: Reads the parameters. They may be large, so workers keep them only while they need them.
    read: Callable[[], Mapping[str, Array]]

    @property
    def stats(self) -> pb.DatasetStats | None:
        """The statistics of the earlier data; None for a file that belongs to no run."""
        return None if self.encoding is None else self.encoding.stats

    def add_to(self, now: pb.ShardStats, moments: Moments | None, model: Model) -> Moments | None:
        """Add what is known from the earlier data to the statistics of a shard, and return its moments.

        Raises:
            DataError: if the data has other columns.
            ModelError: if the data has classes or categories that the model cannot learn.
        """
        if self.encoding is None:
            return moments
        stats, scaling = self.encoding.stats, self.encoding.scaling
        add_earlier(now, stats)
        if moments is not None and scaling is not None:
            moments = with_earlier_scaling(moments, now.rows, scaling)
            del now.counts[:]
        if hasattr(model, "axes"):
            return moments
        # Numeric labels may be values, so skip them here. If they are classes, `Batch.labels` detects new ones.
        new = [*(new_classes(now, stats) if now.names else []), *new_categories(now, stats)]
        if new:
            raise ModelError(
                f"{self} does not know {', '.join(new[:3])}, and {type(model).__name__} cannot learn more: give it a "
                "method `axes`, see docs/own-model.md, leave out these rows, or train without start"
            )
        now.classes, now.labels[:] = stats.classes, stats.labels
        del now.categories[:]
        now.categories.extend(stats.categories)
        return moments

    def parameters(
        self, job: Job, model: Model, batch: Batch, now: pb.DatasetStats, moments: Moments | None, initial: Params
    ) -> Params:
        """Return the parameters that training begins with. For embedding tables, see `TableRows.tensors`.

        These are the earlier model's parameters. New features and classes keep their initial parameters.

        Args:
            job: the job that starts from them.
            model: its model.
            batch: the first batch.
            now: the statistics of its data.
            moments: the moments of their features, if the job needs them.
            initial: its initial parameters outside the tables.

        Raises:
            ModelError: if they cannot be read, or belong to another model.
        """
        encoding = Encoding.from_moments(job.data, now, moments)
        try:
            start = self.read()
        except (OSError, RequestError) as error:
            raise ModelError(f"{self}: {error}") from None
        if not start:
            # Only the encoding is known.
            return initial
        # A file that belongs to no run has the parameters for the data of this job.
        trained_by = (job, encoding) if self.job is None or self.encoding is None else (self.job, self.encoding)
        if has_linear_shapes(start, trained_by[1]):
            start = to_training_units(*trained_by, start)
        if reads_examples(model):
            # The other tensors are those of layers that are not trained.
            start = {name: values for name, values in start.items() if name in initial}
        if job.task.use == "logistic_regression" and start.keys() == initial.keys():
            start = _with_score_of_each(start, initial)
        # PyTorch modules have whole tables among their initial parameters.
        tables = {name: table for name, table in declared_tables(model, learns=True).items() if name not in initial}
        of_tables = {tensor for table in tables for tensor in tensor_names(table)}
        axes = self._axes(job, model, batch, now)
        placed = {name: _placed(values, start.get(name), axes.get(name)) for name, values in initial.items()}
        theta = {name: values for name, values in placed.items() if values is not None}
        if len(theta) < len(initial) or start.keys() - map(versions_name, tables) != theta.keys() | of_tables:
            raise ModelError(
                f"{self} has the parameters {_listed(start)}, but this model and its data need "
                + ", ".join([_listed(initial), *sorted(of_tables)])
                + self.describe_new(now)
            )
        for name, table in tables.items():
            keys, rows = tensor_names(name)
            theta[keys], theta[rows] = start[keys], self._rows(job, name, table, start[keys], start[rows])
            if (versions := start.get(versions_name(name))) is not None:
                theta[versions_name(name)] = self._versions(name, start[keys], versions)
        return theta

    def describe_new(self, now: pb.DatasetStats) -> str:
        """Return the end of a message that names the classes and categories which the earlier model does not have."""
        stats = now if self.encoding is None else self.encoding.stats
        new = [*new_classes(now, stats), *new_categories(now, stats)]
        return f"; new in the data: {', '.join(new[:3])}" if new else ""

    def _axes(self, job: Job, model: Model, batch: Batch, now: pb.DatasetStats) -> dict[str, list[Places | None]]:
        """Return, for each tensor and axis, the index that each element had in the earlier model, see `_placed`.

        Raises:
            ModelError: if the new classes would change what the old ones mean.
        """
        if self.encoding is None:
            return {}
        before = self.encoding.stats
        named = call(model, "axes", batch) if hasattr(model, "axes") else {}
        used = {name for axes in named.values() for name in axes}
        places: dict[str | None, Places] = {"classes": class_places(now, before)}
        if "features" in used:
            places["features"] = feature_places(job.data, now, before)
        is_classifier, numbers = classifies(model, batch), np.arange(before.classes)
        # Without an output for each class, the classes must keep their numbers.
        stay = "classes" in used or np.array_equal(places["classes"][: numbers.size], numbers)
        if is_classifier != classifies(model, replace(batch, classes=before.classes)) or (is_classifier and not stay):
            raise ModelError(f"{job.task.use} cannot learn other classes than those of {self}{self.describe_new(now)}")
        return {tensor: [places.get(name) for name in axes] for tensor, axes in named.items()}

    def _rows(self, job: Job, name: str, table: Table, keys: Keys, rows: Array) -> Array:
        """Return the rows of a table, with the `memory` columns if this job uses them."""
        bare = table.dim - table.memory
        allowed = {table.dim, bare} if self.job is None else {table.dim if self.job.train.uses_local_steps else bare}
        if rows.shape not in [(keys.size, dim) for dim in allowed] or keys.dtype != np.int64 or not ascending(keys):
            raise ModelError(
                f"{self}: table {name!r} has keys of shape {keys.shape} and rows of shape {rows.shape}; "
                f"ascending keys (n,) and rows (n, {' or '.join(map(str, sorted(allowed)))}) are expected"
            )
        rows = rows.astype(job.train.dtype, copy=False)
        if not job.train.uses_local_steps:
            return rows[:, :bare]
        return np.pad(rows, ((0, 0), (0, table.dim - rows.shape[1]))) if rows.shape[1] < table.dim else rows

    def _versions(self, name: str, keys: Keys, versions: Array) -> Array:
        """Return the versions of the rows' last updates, shifted so that the newest is 0, where this job begins."""
        if versions.shape != keys.shape or versions.dtype != np.int64:
            raise ModelError(
                f"{self}: table {name!r} has {keys.size} keys, but {versions.dtype} versions of shape "
                f"{versions.shape}: give one int64 for each key, or remove {versions_name(name)!r}"
            )
        return versions - int(versions.max(initial=0))

    def __str__(self) -> str:
        return f"task.start = {self.name!r}"


def open_start(job: Job, access: Access) -> WarmStart:
    """Open what a job starts from: a saved model, a run directory or a file of parameters.

    Raises:
        ModelError: if there is no model, it is damaged, or the job has another value of `data.standardize`.
    """
    name = job.task.start
    if name in access.objects:
        saved = access.objects[name]
        start = WarmStart(name, saved.job, saved.encoding, lambda: saved.theta)
    else:
        try:
            path = access.data_path(name)
            for file in ((path if path.is_dir() else path.parent) / each for each in (JOB, DATA, SCALING, THETA)):
                # A file of the model can be a link to somewhere else.
                if os.path.lexists(file):
                    access.data_path(str(file.absolute()))
            start = open_start_at(name, path)
        except RequestError as error:
            raise ModelError(f"task.start = {name!r}: {error}") from None
    if start.job is not None and start.job.data.standardize != job.data.standardize:
        same = how_to_set("data.standardize", start.job.data.standardize)
        raise ModelError(f"{start} was trained with other scaling: set {same}")
    return start


def open_start_at(name: str, path: Path) -> WarmStart:
    """Open a saved model, a run directory or a file of parameters; `name` is the value of `task.start`.

    Raises:
        RequestError: if there is no model, or it is damaged.
    """
    if path.is_dir():
        return WarmStart(name, *read_description(path), partial(read_theta, path))
    if not path.exists():
        raise RequestError(f"no such file or directory: {path}")
    # A file in a run directory comes with the encoding of the run.
    job, encoding = read_description(path.parent) if (path.parent / DATA).exists() else (None, None)
    return WarmStart(name, job, encoding, partial(read_tensors, path))


def _placed(initial: Array, earlier: Array | None, axes: Sequence[Places | None] | None) -> Array | None:
    """Return a tensor with its earlier values, and with initial values where it has grown.

    Args:
        initial: the initial values.
        earlier: the earlier values.
        axes: for each axis, the earlier index of each element, or −1 for a new one; None if nothing moves.

    Returns:
        None if the earlier values do not fit.
    """
    if earlier is None or earlier.ndim != initial.ndim:
        return None
    to, source = [], []
    for size, before, places in zip(initial.shape, earlier.shape, axes or [None] * initial.ndim, strict=True):
        if size == before:
            # A fixed number of classes can be larger than that in the data.
            known = np.arange(0) if places is None else places
            places = np.append(known, np.arange(known.size, size))
        elif places is None or (size, before) != (places.size, np.count_nonzero(places >= 0)):
            return None
        to.append(np.flatnonzero(places >= 0))
        source.append(places[places >= 0])
    placed = initial.copy()
    placed[np.ix_(*to)] = earlier[np.ix_(*source)]
    return placed


def _with_score_of_each(start: Mapping[str, Array], initial: Mapping[str, Array]) -> Mapping[str, Array]:
    """Convert a binary logistic regression, which has a single score, to one score per class if `initial` has that."""
    if start["w"].ndim == initial["w"].ndim:
        return start
    w, b = start["w"], start["b"]
    return {"w": np.column_stack([np.zeros_like(w), w]), "b": np.append(np.zeros_like(b), b)}


def _listed(theta: Mapping[str, Array]) -> str:
    return ", ".join(f"{name} {values.shape}" for name, values in sorted(theta.items()))
