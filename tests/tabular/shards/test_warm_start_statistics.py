"""A warm start merges the statistics of the new data with those of the earlier data."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.tabular.encoding import Encoding, Standardizer
from paramserver.tabular.shards.warm_start_statistics import (
    add_earlier,
    class_places,
    feature_places,
    new_categories,
    new_classes,
    with_earlier_scaling,
)
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import DataSection
from paramserver.wire.statistics.moments import Moments

DATA = DataSection(source="data")


def make_encoding(**stats: Any) -> Encoding:
    return Encoding(DATA, pb.DatasetStats(**{"rows": 9, "features": 2} | stats))


def make_shard_stats(**fields: Any) -> pb.ShardStats:
    return pb.ShardStats(**{"rows": 4, "features": 2, "classes": 0} | fields)


def joined(now: pb.ShardStats, earlier: Encoding) -> pb.ShardStats:
    add_earlier(now, earlier.stats)
    return now


def test_the_classes_are_the_union_of_old_and_new() -> None:
    earlier = make_encoding(classes=2, labels=[2, 5])
    found = joined(make_shard_stats(classes=2, labels=[3, 5]), earlier)
    assert (found.classes, [*found.labels]) == (3, [2, 3, 5])
    now = pb.DatasetStats(classes=found.classes, labels=found.labels)
    assert class_places(now, earlier.stats).tolist() == [0, -1, 1]
    assert new_classes(now, earlier.stats) == ["class 3"]
    # Labels 0, 1, 2 need no list.
    found = joined(make_shard_stats(classes=1, labels=[2]), make_encoding(classes=2))
    assert (found.classes, [*found.labels]) == (3, [])
    # Regression labels are not classes, in the new data or in the earlier data.
    for now, before in ((0, 2), (2, 0)):
        assert joined(make_shard_stats(classes=now), make_encoding(classes=before)).classes == 0


@pytest.mark.parametrize("names", [("now", "before"), ("before", "now")])
def test_text_and_numbers_are_different_labels(names: tuple[str, str]) -> None:
    own = {name: {"names": ["a", "b"]} if name == names[0] else {} for name in names}
    with pytest.raises(DataError, match=r"the label 'kind' is (text|numbers), but (text|numbers) in the earlier data"):
        joined(make_shard_stats(classes=2, label="kind", **own["now"]), make_encoding(classes=2, **own["before"]))


def test_a_feature_is_found_by_its_column_and_category_even_without_names() -> None:
    earlier = make_encoding(categories=[pb.Categories(column=0, values=["b", "d"])])
    found = joined(make_shard_stats(categories=[pb.Categories(column=0, values=["a", "b", "c"])]), earlier)
    now = pb.DatasetStats(rows=4, features=2, categories=found.categories)
    # a, b, c, d and the column of numbers.
    assert feature_places(DATA, now, earlier.stats).tolist() == [-1, 0, -1, 1, 2]
    assert new_categories(now, earlier.stats) == ["'a' in column 0", "'c' in column 0"]


def test_earlier_features_keep_their_scale_and_new_features_get_a_new_one() -> None:
    scaling = Standardizer(np.array([3.0, 4.0]), np.array([1.0, 2.0]))
    own = Moments(np.array([4.0, 4.0, 2.0]), np.array([9.0, 9.0, 5.0]), np.array([1.0, 1.0, 18.0]))
    assert joined(make_shard_stats(features=3, sparse=True), make_encoding(sparse=True)).features == 3
    found = with_earlier_scaling(own, 4, scaling)
    assert found.mean.tolist() == [3, 4, 5]
    assert found.std.tolist() == [1, 2, 3]
