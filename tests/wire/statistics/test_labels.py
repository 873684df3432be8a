"""Which labels are classes."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.statistics.labels import class_numbers, common_type, distinct_labels, kind_of_labels, merge_labels


@pytest.mark.parametrize(
    ("y", "labels"),
    [
        ([2, 0, 1, 1], [0, 1, 2]),
        ([1.0, 3.0], [1, 3]),
        ([True, False], [0, 1]),
        ([2**60 + 2, 2**60 + 1], [2**60 + 1, 2**60 + 2]),
        (np.array([255, 0], np.uint8), [0, 255]),
        ([0, 0.5], []),
        ([0, np.nan], []),
        ([0, np.inf], []),
        # A float cannot tell such a number from the next one.
        ([0, 2.0**60], []),
        ([[0, 1], [1, 0]], []),
        (np.arange(65537), []),
    ],
)
def test_whole_numbers_can_be_classes(y: Any, labels: list[int]) -> None:
    y = np.asarray(y)
    assert distinct_labels(y) == labels
    if labels:
        # What scikit-learn's classifiers call `classes_` is numpy's `unique`.
        assert class_numbers(y, labels).tolist() == np.unique(y, return_inverse=True)[1].tolist()


def test_an_unknown_label_has_no_class_number() -> None:
    assert class_numbers(np.array([0, 1, 2, 3, 4, 2.5]), [1, 3]).tolist() == [-1, 0, -1, 1, -1, -1]


def test_too_many_combined_classes_give_no_classes() -> None:
    assert len(merge_labels([range(65536)])) == 65536
    assert not merge_labels([range(65536), range(-1, 5)])


@pytest.mark.parametrize(
    ("stats", "kind"),
    [
        ({"names": ["no", "yes", "maybe"], "classes": 3}, "classes"),
        ({"label_type": "bool", "classes": 2}, "classes"),
        ({"label_type": "integer", "classes": 20}, "classes"),
        ({"label_type": "integer", "classes": 21}, "unknown"),
        ({"label_type": "integer", "classes": 0}, "values"),
        ({"label_type": "float", "classes": 3}, "values"),
        ({"label_type": "float", "classes": 2}, "classes"),
    ],
)
def test_types_decide_whether_labels_are_classes_or_values(stats: dict[str, Any], kind: str) -> None:
    assert kind_of_labels(pb.DatasetStats(**stats)) == kind


@pytest.mark.parametrize(
    ("types", "common"),
    [
        (["integer"], "integer"),
        (["integer", "float"], "float"),
        (["bool", "integer"], "integer"),
        (["bool"] * 2, "bool"),
    ],
)
def test_the_label_types_of_all_parts_combine_to_one_type(types: list[str], common: str) -> None:
    assert common_type(types) == common
