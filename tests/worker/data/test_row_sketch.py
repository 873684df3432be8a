"""Workers notice that a source gives them different rows, but accept rounding differences and random augmentation."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Self

import numpy as np
import pytest

import paramserver as ps
from paramserver.models.array_examples import ArrayExamples
from paramserver.models.examples import Examples
from paramserver.models.loading.access import Access
from paramserver.tabular.shards.dataset import sketch_of_table
from paramserver.tabular.source import Source
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.statistics.source_version import versions_differ
from paramserver.worker.compute import GradientComputation
from paramserver.worker.data.row_sketch import sketch_of_examples

X = np.random.default_rng(0).normal(size=(3000, 5)).astype(np.float32)
Y = np.arange(3000) % 7
ORDER = np.random.default_rng(1).permutation(3000)
SOURCES = """
import numpy as np

def whole(seed=None):
    x = np.random.default_rng(seed).permutation(200)[:, None] / 200
    return x, x[:, 0]

def seeded():
    return whole(0)
"""


class Augmented(Examples):
    are_in_memory, label_type = False, "whole"

    def __init__(self, order: Any) -> None:
        self.order = order

    def __len__(self) -> int:
        return len(self.order)

    def read(self, rows: Any) -> Any:
        return X[self.order[rows]] + np.random.default_rng().normal(), Y[self.order[rows]]

    def only(self, rows: Any) -> Self:
        return type(self)(self.order[rows])


@pytest.mark.parametrize("scale", [1e-9, 1, 1e9])
@pytest.mark.parametrize(
    ("kind", "sketch_of"),
    [(ArrayExamples, sketch_of_examples), (lambda x, y: Source("rows", x, y), sketch_of_table)],
)
def test_different_rows_are_detected_but_rounding_differences_are_not(kind: Any, sketch_of: Any, scale: float) -> None:
    x = X * np.float32(scale)
    version = sketch_of(kind(x, Y))
    assert not versions_differ(version, sketch_of(kind(np.nextafter(x, np.float32(np.inf)), Y)))
    for other in (x[ORDER], Y), (x, Y[ORDER]), (x[:-1], Y[:-1]):
        assert versions_differ(version, sketch_of(kind(*other)))


def test_augmented_examples_are_compared_by_their_targets() -> None:
    version = sketch_of_examples(Augmented(np.arange(3000)))
    assert not versions_differ(version, sketch_of_examples(Augmented(np.arange(3000))))
    assert versions_differ(version, sketch_of_examples(Augmented(ORDER)))


@pytest.mark.parametrize("function", ["whole", "seeded"])
def test_a_worker_that_joins_later_needs_the_same_rows(tmp_path: Path, function: str) -> None:
    (tmp_path / "drawn.py").write_text(SOURCES)
    data = {"source": f"drawn.py:{function}", "shards": 2}
    job = Job.from_dict({"task": {"use": "linear_regression"}, "data": data, "train": {"steps": 1}})
    first, _ = GradientComputation(job, Access.unrestricted(tmp_path)).shard_stats(0)
    later = GradientComputation(job, Access.unrestricted(tmp_path))
    later.data.prepare(pb.DatasetStats(rows=200, features=1, source_version=first.source_version), None)
    if function == "seeded":
        assert len(later.batch(1, 0).y)
    else:
        with pytest.raises(ps.DataError, match=r"other rows than the training began with.*Use a seed"):
            later.batch(1, 0)


def test_a_url_gets_a_new_version_when_its_content_changes(tmp_path: Path) -> None:
    file = tmp_path / "rows.npy"
    data = {"source": file.as_uri(), "shards": 2}
    job = Job.from_dict({"task": {"use": "linear_regression"}, "data": data, "train": {"steps": 1}})
    versions = []
    for rows in X, X, X[[0, 2, 1, *range(3, len(X))]]:
        np.save(file, rows)
        versions.append(GradientComputation(job, Access.unrestricted(tmp_path)).shard_stats(0)[0].source_version)
    assert versions[0] == versions[1] != versions[2]
