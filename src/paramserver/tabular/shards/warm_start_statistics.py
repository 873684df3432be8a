"""Applies the classes, categories and scaling of the earlier data to the new data of a warm start."""

from __future__ import annotations

import numpy as np

from paramserver.models.batches import Batch
from paramserver.models.model import Model, classifies
from paramserver.tabular.encoding import Standardizer
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.statistics.labels import kind_of_labels, labels_of
from paramserver.wire.statistics.moments import Moments


def adopt_labels(stats: pb.ShardStats, earlier: pb.DatasetStats, model: Model) -> list[str]:
    """Copy the earlier classes and label scaling into a shard's statistics, and name the classes that are new.

    Raises:
        DataError: if the labels are of another kind than the earlier ones.
    """
    if bool(stats.names) != bool(earlier.names):
        here, before = ("text", "numbers") if stats.names else ("numbers", "text")
        raise DataError(f"the label {stats.label!r} is {here}, but {before} in the earlier data")
    new = [f"class {name!r}" for name in sorted({*stats.names} - {*earlier.names})]
    # Numbers may be values. If a model uses them as classes without saying so, `Batch.labels` detects new ones.
    no_rows = Batch(np.empty(0), np.empty(0), earlier.classes, kind=kind_of_labels(earlier))
    if earlier.classes and not earlier.names and classifies(model, no_rows):
        if not stats.classes:
            raise DataError(
                f"the label {stats.label!r} is values, but classes in the earlier data: train without start"
            )
        new = [f"class {label}" for label in sorted({*labels_of(stats)} - {*labels_of(earlier)})]
    stats.classes = earlier.classes
    stats.labels[:] = earlier.labels
    stats.names[:] = earlier.names
    stats.label_type = earlier.label_type or stats.label_type
    if earlier.label_deviation or stats.HasField("label_variance"):
        # Reuse the earlier label scaling, which the earlier parameters were trained with.
        stats.label_mean = earlier.label_mean
        stats.label_variance = (earlier.label_deviation or 1) ** 2
    return new


def adopt_categories(stats: pb.ShardStats, earlier: pb.DatasetStats) -> list[str]:
    """Copy the earlier categories into a shard's statistics, and name new categories that have no feature."""
    by_column = {current.column: current for current in stats.categories}
    new = []
    adopted = [*earlier.categories]
    for index, known in enumerate(earlier.categories):
        current = by_column.get(known.column, known)
        if not earlier.features:
            # The column is hashed, so any category has a key, and the list is only for display.
            many = current.many or known.many
            whole = current.whole and known.whole
            values = () if many else sorted({*current.values, *known.values})
            adopted[index] = pb.Categories(column=known.column, values=values, many=many, whole=whole)
        elif not known.rest:
            name = stats.columns[known.column] if stats.columns else known.column
            new += [f"{value!r} in column {name!r}" for value in sorted({*current.values} - {*known.values})]
    del stats.categories[:]
    stats.categories.extend(adopted)
    return new


def with_earlier_scaling(moments: Moments, rows: int, earlier: Standardizer) -> Moments:
    """Return the moments of a shard, with the earlier mean and deviation of every feature that has one."""
    mean, std = earlier.mean, earlier.std
    # Only sparse data can have more features than the earlier data.
    if moments.mean.size > mean.size:
        mean, std = np.append(mean, moments.mean[mean.size :]), np.append(std, moments.std[std.size :])
    return Moments(rows, mean, rows * np.square(std))
