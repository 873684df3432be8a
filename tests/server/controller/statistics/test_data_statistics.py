"""Combining the statistics of all shards into dataset statistics."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.models.loading.access import Access
from paramserver.server.controller.statistics.data_statistics import CollectedStats, with_warnings
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import Job
from paramserver.wire.statistics.moments import Moments
from tests.support.oracles.shard_rows import rows_of_shard
from tests.support.server.in_process import Training, at_once


def combine(*all_stats: dict[str, Any], standardize: bool = False) -> tuple[pb.DatasetStats, Any]:
    held = CollectedStats()
    for shard, shard_stats in enumerate(all_stats):
        shard_stats = {"rows": 10, "features": 2, "source_rows": 20} | shard_stats
        moments = Moments(shard_stats["rows"], np.ones(shard_stats["features"]), np.ones(shard_stats["features"]))
        held.hold(pb.ShardStats(shard=shard, **shard_stats), moments, f"site-{shard}")
    return held.combine(standardize)


@pytest.mark.parametrize(
    ("one", "other", "message"),
    [
        (
            {"columns": ["age", "age"]},
            {"columns": ["age"], "features": 1},
            r"feature 1 is 'age' in shard 0 \(worker site-0\) and missing in shard 1 \(worker site-1\)",
        ),
        (
            {"columns": ["age", "income"], "categories": [pb.Categories(column=1)]},
            {"columns": ["age", "income"], "dates": [1]},
            r"column 'income': it holds text in shard 0 .* and dates in shard 1",
        ),
        (
            {"columns": ["age", "income"]},
            {"columns": ["age", "height"]},
            r"shard 0 \(worker site-0\) has 'income', which shard 1 \(worker site-1\) does not have",
        ),
        ({}, {"features": 3}, r"number of features: shard 0 \(worker site-0\) has 2 and shard 1 .* has 3"),
        ({"label": "y"}, {"label": "price"}, r"label: shard 0 \(worker site-0\) has 'y' and shard 1 .* has 'price'"),
        (
            {"source_rows": 20},
            {"rows": 30, "source_rows": 60},
            r"data differ: shard 0 \(worker site-0\) has 10 of 20 rows and shard 1 \(worker site-1\) has 30 of 60",
        ),
    ],
)
def test_shards_of_different_data_are_refused_with_both_sides_named(
    one: dict[str, Any], other: dict[str, Any], message: str
) -> None:
    with pytest.raises(DataError, match=message):
        combine(one, other)


@pytest.mark.parametrize(
    ("shards", "classes", "labels"),
    [
        ([{"classes": 2}, {"classes": 3}], 3, []),
        # Each shard sees some of the classes only.
        ([{"classes": 1, "labels": [1]}, {"classes": 2, "labels": [2, 3]}], 3, [1, 2, 3]),
        ([{"classes": 1}, {"classes": 1, "labels": [1]}], 2, []),
        ([{"classes": 1, "labels": [-1]}, {"classes": 1, "labels": [1]}], 2, [-1, 1]),
        ([{"classes": 2}, {"classes": 0}], 0, []),
    ],
)
def test_the_classes_are_the_distinct_labels_of_all_shards(
    shards: list[dict[str, Any]], classes: int, labels: list[int]
) -> None:
    stats, _ = combine(*shards)
    assert (stats.classes, list(stats.labels)) == (classes, labels)


def test_the_columns_of_another_site_are_reordered_to_match_the_first() -> None:
    one = {
        "columns": ["age", "town", "born"],
        "features": 3,
        "categories": [pb.Categories(column=1, values=["Ulm"])],
        "dates": [2],
    }
    other = {
        "columns": ["town", "born", "age"],
        "features": 3,
        "categories": [pb.Categories(column=0, values=["Rom"])],
        "dates": [1],
    }
    held = CollectedStats()
    for shard, shard_stats, means in ((0, one, [1.0, 0, 2]), (1, other, [0, 4.0, 3])):
        moments = Moments(10, np.array(means), np.zeros(3))
        held.hold(pb.ShardStats(shard=shard, rows=10, source_rows=20, **shard_stats), moments)
    stats, total = held.combine(True)
    assert ([*stats.columns], [*stats.dates]) == (["age", "town", "born"], [2])
    assert [(each.column, [*each.values]) for each in stats.categories] == [(1, ["Rom", "Ulm"])]
    assert total is not None
    assert total.mean.tolist() == [2, 0, 3]


def test_only_the_most_frequent_categories_of_all_shards_get_a_feature() -> None:
    names = [f"name {number:04}" for number in range(1200)]
    once = pb.Categories(column=0, values=names, counts=[1] * len(names))
    again = pb.Categories(column=0, values=names[100:], counts=[1] * (len(names) - 100))
    [found] = combine({"categories": [once]}, {"categories": [again]})[0].categories
    assert (found.values, found.rest) == (names[100:1100], True)
    [few] = combine({"categories": [pb.Categories(column=0, values=names[:100], counts=[1] * 100)]})[0].categories
    assert (few.values, few.rest) == (names[:100], False)


def test_a_note_from_several_shards_is_reported_once() -> None:
    stats, _ = combine({"notes": ["A.", "B."], "left_out_rows": 1}, {"notes": ["B.", "C."], "left_out_rows": 2})
    assert (list(stats.notes), stats.left_out_rows) == (["A.", "B.", "C."], 3)


def test_warnings_of_workers_are_shortened_deduplicated_and_limited() -> None:
    stats = pb.DatasetStats(rows=3, notes=["A guess about 3 rows."])
    longer = with_warnings(stats, ["250 values", "251 values", "other" * 1000])
    assert [*longer.notes] == ["A guess about 3 rows.", "250 values", ("other" * 1000)[:500]]
    assert [*stats.notes] == ["A guess about 3 rows."]
    assert with_warnings(longer, ["17 values"]) is longer
    for start in range(0, 100, 5):
        longer = with_warnings(longer, ["x" * (start + place) for place in range(5)])
    assert len(longer.notes) == 30


def test_features_that_a_sparse_shard_lacks_are_zeros() -> None:
    stats, moments = combine({"sparse": True}, {"sparse": True, "features": 3}, standardize=True)
    assert (stats.features, stats.sparse) == (3, True)
    assert moments.mean.tolist() == [1, 1, 0.5]


@pytest.mark.parametrize("standardize", [False, True])
def test_moments_are_combined_if_the_job_asks_for_them(standardize: bool) -> None:
    data = {"source": "builtin:linear", "shards": 3, "standardize": standardize}
    job = Job.from_dict({"task": {"use": "linear_regression"}, "data": data, "train": {"steps": 1}})
    controller = Training(job, access=Access.unrestricted()).finish(at_once).controller
    assert (controller.statistics.moments is not None) == standardize
    if controller.statistics.moments is not None:
        assert controller.statistics.moments.count == 1000


@pytest.mark.parametrize(("large", "other"), [(1e160, 0.0), (-1e300, 1e300), (1e200, 1.0)])
def test_values_whose_deviation_overflows_end_the_job_at_once(tmp_path: Path, large: float, other: float) -> None:
    # Within each shard the second feature is constant, so its deviation is 0 there.
    (tmp_path / "far_apart.py").write_text(
        f"import numpy as np\nx = np.full((8, 2), [1, {other}])\nx[{rows_of_shard(8, 2, 0)}, 1] = {large}\n"
        "load = lambda: (x, np.arange(8.0))\n"
    )
    data = {"source": f"{tmp_path}/far_apart.py:load", "shards": 2, "standardize": True}
    job = Job.from_dict({"task": {"use": "linear_regression"}, "data": data, "train": {"steps": 1}})
    engine = Training(job, access=Access.unrestricted()).finish(at_once, at_once).controller.engine
    assert engine.phase == "failed"
    assert engine.reason.startswith("feature 1 has no finite deviation over all shards")
    assert f"its mean is {large:g} in one of them" in engine.reason


def test_a_shard_that_claims_many_features_without_their_means_allocates_nothing() -> None:
    collected = CollectedStats()
    for shard, (features, payload) in enumerate(((1, bytes(16)), (2**50, b""))):
        stats = pb.ShardStats(shard=shard, rows=1, features=features, sparse=True)
        collected.receive("w", stats, memoryview(payload), needs_moments=True, is_expected=True)
    with pytest.raises(DataError, match="which sent none"):
        collected.combine(needs_moments=True)
