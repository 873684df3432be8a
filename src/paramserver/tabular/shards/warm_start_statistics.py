"""Merges the statistics of new data with those of the earlier data, for a job that starts from an earlier model.

The columns are the same, and so is their scaling. Classes and categories that are new join the earlier ones.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from paramserver.tabular.encoding import Encoding, Standardizer
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import DataSection
from paramserver.wire.statistics.labels import labels_field, labels_of, merge_labels
from paramserver.wire.statistics.moments import Moments

#: The count given to an earlier category, so that it is never dropped as rare.
ALWAYS = 1 << 40


def add_earlier(now: pb.ShardStats, earlier: pb.DatasetStats) -> None:
    """Add the classes and categories of the earlier data to the statistics of a shard of new data.

    Raises:
        DataError: if the new data has other columns, or only one of the two has text labels.
    """
    if not now.sparse and now.features != earlier.features:
        raise DataError(f"the data has {now.features} features, but the earlier data has {earlier.features}")
    if now.classes and earlier.classes and bool(now.names) != bool(earlier.names):
        here, before = ("text", "numbers") if now.names else ("numbers", "text")
        raise DataError(f"the label {now.label!r} is {here}, but {before} in the earlier data")
    now.features = max(now.features, earlier.features)
    # Decides whether features are centred.
    now.sparse = earlier.sparse
    now.names[:] = sorted({*now.names, *earlier.names})
    labels = () if now.names else merge_labels([labels_of(now), labels_of(earlier)])
    now.classes, now.labels[:] = len(now.names or labels), labels_field(labels)
    if earlier.label_deviation or now.HasField("label_variance"):
        # The earlier parameters predict labels that are scaled in the earlier way.
        now.label_mean, now.label_variance = earlier.label_mean, (earlier.label_deviation or 1) ** 2
    now.label_type = earlier.label_type or now.label_type
    categories = _categories(now.categories, earlier.categories)
    del now.categories[:]
    now.categories.extend(categories)


def new_classes(now: pb.ShardStats | pb.DatasetStats, earlier: pb.DatasetStats) -> list[str]:
    """Return the classes that the earlier data does not have, for a message."""
    if now.names or earlier.names:
        return [f"class {name!r}" for name in now.names if name not in earlier.names]
    return [f"class {label}" for label in sorted({*labels_of(now)} - {*labels_of(earlier)})]


def new_categories(now: pb.ShardStats | pb.DatasetStats, earlier: pb.DatasetStats) -> list[str]:
    """Return the categories that the earlier data does not have, for a message."""
    known = {each.column: {*each.values} for each in earlier.categories}
    return [
        f"{value!r} in column {now.columns[each.column] if now.columns else each.column!r}"
        for each in now.categories
        if each.column in known
        for value in each.values
        if value not in known[each.column]
    ]


def class_places(now: pb.DatasetStats, earlier: pb.DatasetStats) -> NDArray[np.int64]:
    """Return for each class its number in the earlier data, or −1 if it is new."""
    return _places([*(now.names or labels_of(now))], [*(earlier.names or labels_of(earlier))])


def feature_places(data: DataSection, now: pb.DatasetStats, earlier: pb.DatasetStats) -> NDArray[np.int64]:
    """Return for each feature its number in the earlier data, or −1 if it is new.

    Raises:
        DataError: if an earlier feature is gone.
    """
    if not now.categories:
        places = np.arange(now.features)
        places[earlier.features :] = -1
        return places
    known = _unique_names(data, earlier)
    places = _places(_unique_names(data, now), known)
    if gone := sorted({*range(len(known))} - {*places.tolist()}):
        name = (Encoding(data, earlier).feature_names() or known)[gone[0]]
        raise DataError(
            f"{name!r} is a feature of the earlier model, but with the new data, this column has too many different "
            "categories: leave out rare ones, or train without start"
        )
    return places


def _unique_names(data: DataSection, stats: pb.DatasetStats) -> list[str]:
    """Return a different name for each feature, even if column names are missing or repeated."""
    numbered = pb.DatasetStats()
    numbered.CopyFrom(stats)
    numbered.columns[:] = map(str, range(stats.features))
    return Encoding(data, numbered).feature_names()


def _places(now: Sequence[str | int], earlier: Sequence[str | int]) -> NDArray[np.int64]:
    known = {name: number for number, name in enumerate(earlier)}
    return np.array([known.get(name, -1) for name in now], np.int64)


def _categories(now: Sequence[pb.Categories], earlier: Sequence[pb.Categories]) -> list[pb.Categories]:
    """Merge the new and the earlier categories, column by column."""
    by_column = {each.column: each for each in earlier}
    for each in now:
        # An earlier category keeps its feature, however rare it has become.
        known = by_column.get(each.column, pb.Categories())
        # The categories of hashed columns are not counted.
        counts = dict(zip(each.values, each.counts or [1] * len(each.values), strict=True))
        counts = dict(sorted((counts | dict.fromkeys(known.values, ALWAYS)).items()))
        many, rest, whole = each.many or known.many, each.rest or known.rest, each.whole and known.whole
        counts = {} if many else counts
        by_column[each.column] = pb.Categories(
            column=each.column, values=counts, counts=counts.values(), many=many, rest=rest, whole=whole
        )
    return [by_column[column] for column in sorted(by_column)]


def with_earlier_scaling(own: Moments, rows: int, earlier: Standardizer) -> Moments:
    """Return the moments of a shard, with the earlier mean and deviation of every feature that has one."""
    mean, std = earlier.mean, earlier.std
    # Only sparse data can have more features than the earlier data.
    if own.mean.size > mean.size:
        mean, std = np.append(mean, own.mean[mean.size :]), np.append(std, own.std[std.size :])
    return Moments(rows, mean, rows * np.square(std))
