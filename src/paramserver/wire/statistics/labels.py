"""Decides whether labels are classes or values, for workers, the server and clients.

Usually the model decides. If it can learn either, the label type does: text, booleans and whole numbers are classes,
and other numbers are values. Class k is the k-th of the distinct labels in ascending order.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from paramserver.v1 import paramserver_pb2 as pb

#: Maximum number of classes. With more distinct labels than this, the labels are not classes.
MAX_CLASSES = 1 << 16

#: Labels with more distinct integers than this may be values, such as minutes or prices, so the user must decide.
MANY_CLASSES = 20

#: If a column has at most this many categories, each gets a feature, even if it occurs only once.
FEW_TEXTS = 100
# Default and limit of `data.max_categories`.
FEW_CATEGORIES = 1000
MAX_CATEGORIES = 100_000

#: The largest whole number that float64 represents exactly.
_MAX_EXACT_INTEGER = 2**53


def distinct_labels(y: NDArray[Any]) -> list[int]:
    """Return the distinct labels of `y` in ascending order; empty if they are not classes."""
    if y.ndim != 1:
        return []
    if y.dtype.kind == "f" and not ((np.abs(y) <= _MAX_EXACT_INTEGER) & (y == np.floor(y))).all():
        return []
    labels = np.unique(y)
    return [int(label) for label in labels] if labels.size <= MAX_CLASSES else []


def labels_of(stats: pb.ShardStats | pb.DatasetStats) -> Sequence[int]:
    """Return the distinct labels of a shard or a dataset in ascending order."""
    return stats.labels or range(stats.classes)


def labels_field(labels: Sequence[int]) -> Sequence[int]:
    """Return the field `labels` of shard or dataset statistics: empty if they are 0, 1, 2, …"""
    return () if len(labels) > 0 and (labels[0], labels[-1]) == (0, len(labels) - 1) else labels


def merge_labels(shards: Iterable[Sequence[int]]) -> Sequence[int]:
    """Return the distinct labels of all shards; empty if a shard has no classes, or if there are too many."""
    merged: set[int] = set()
    for labels in shards:
        if not labels:
            return ()
        merged.update(labels)
    return sorted(merged) if len(merged) <= MAX_CLASSES else ()


def common_type(types: Collection[str]) -> str:
    """Return the common label type of several parts; a mix of integers and floats is "float"."""
    if len(set(types)) == 1:
        return next(iter(types))
    return "float" if "float" in types else "integer"


def kind_of_labels(stats: pb.ShardStats | pb.DatasetStats) -> Literal["classes", "values", "unknown"]:
    """Return the kind of the labels for a model that can learn either kind; "unknown" if the user must decide.

    Labels with only two distinct integers are always classes, since nobody predicts an amount that is either 0 or 1.
    The type "whole" says that the model gets whole numbers as they are, and knows what they mean.
    """
    if stats.names or stats.label_type in ("bool", "whole") or stats.classes in (1, 2):
        return "classes"
    if not stats.classes or stats.label_type == "float":
        return "values"
    return "classes" if stats.classes <= MANY_CLASSES else "unknown"


def class_numbers(y: NDArray[Any], labels: Sequence[int]) -> NDArray[np.int64]:
    """Return the class number of every label, shape (n,); −1 if it is not in `labels`."""
    known = np.asarray(labels)
    codes = np.minimum(np.searchsorted(known, y), len(known) - 1)
    return np.where(known[codes] == y, codes, -1).astype(np.int64)


def format_labels(labels: Sequence[int] | Sequence[str]) -> str:
    """Return labels as text, such as `0 to 9`, `2, 4` or `apple, pear`."""
    first = labels[0]
    last = labels[-1]
    if isinstance(first, int) and isinstance(last, int) and 1 < len(labels) == last - first + 1:
        return f"{first} to {last}"
    if len(labels) > 10:
        return f"{labels[0]}, {labels[1]}, … {labels[-1]}"
    return ", ".join(map(str, labels))


def unseen_classes_text(known: str, unseen_rows: int, rows: int, example: str) -> str:
    """Return the error message for rows whose class is not among the `known` classes of the training data."""
    problem = f"training has the classes {known}, but {unseen_rows} rows have others, such as {example}"
    if unseen_rows == rows:
        return f"{problem}. No row has a known class: spell the labels as in training, or check the label's column"
    return f"{problem}: leave out these rows, or add such rows to the training data"


def label_text(label: Any) -> str:
    """Return a label as `data.class_weight` names it. Whole numbers and booleans become decimal integers."""
    is_whole = isinstance(label, int | float | np.number | np.bool_) and float(label).is_integer()
    return str(int(label)) if is_whole else str(label)
