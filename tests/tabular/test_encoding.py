"""How tables with text, empty cells and weights are encoded for a model."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from scipy.sparse import csr_array

from paramserver.models.loading.access import Access
from paramserver.tabular.encoding import Encoding, Standardizer
from paramserver.tabular.readers.formats import training_reader
from paramserver.tabular.shards.shard import read_shard
from paramserver.tabular.training_data import TrainingData
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import DataSection, Job
from tests.support.held_out import held_out_scores, only_block
from tests.support.oracles.shard_rows import rows_of_shard
from tests.support.server.in_process import Training, at_once

TABLE = """age,city,weight,fruit
20,Graz,1,pear
,Oslo,1,fig
40,Graz,3,apple
60,,1,pear
30,Bari,2,apple
50,Bari,2,fig
"""


def job(**data: Any) -> Job:
    tables = {"source": "table.csv", "shards": 3, "batch_size": 0, "missing": "mean", **data}
    train = {"steps": 60, "dtype": "float64"}
    return Job.from_dict({"task": {"use": "softmax_regression"}, "data": tables, "train": train})


@pytest.fixture
def trained(tmp_path: Any) -> Any:
    (tmp_path / "table.csv").write_text(TABLE)

    def train(**data: Any) -> tuple[Job, Training, Encoding]:
        described = job(**data)
        training = Training(described, Access.unrestricted(tmp_path)).finish(at_once)
        run = training.controller
        assert run.engine.phase == "done", run.engine.reason
        assert run.statistics.stats is not None
        scaling = None if run.statistics.moments is None else Standardizer.from_moments(run.statistics.moments)
        return described, training, Encoding(described.data, run.statistics.stats, scaling)

    return train


def test_categories_and_means_are_computed_over_all_shards(trained: Any, tmp_path: Any) -> None:
    described, _, encoding = trained(weight="weight", test="table.csv")
    assert encoding.feature_names() == ["age", "city=", "city=Bari", "city=Graz", "city=Oslo"]
    assert list(encoding.stats.names) == ["apple", "fig", "pear"]
    batch = only_block(described, encoding, Access.unrestricted(tmp_path))
    mean = (20 + 3 * 40 + 60 + 2 * 30 + 2 * 50) / 9
    assert batch.x[:, 0] == pytest.approx([20, mean, 40, 60, 30, 50])
    assert batch.x[:, 1:].tolist() == np.eye(4)[[2, 3, 2, 0, 1, 1]].tolist()
    assert batch.labels.tolist() == [2, 1, 0, 2, 0, 1]


def test_a_row_has_the_same_features_in_every_shard_and_as_test_data(trained: Any, tmp_path: Any) -> None:
    described, _, encoding = trained(standardize=True, ignore=["weight"], test="table.csv")
    whole = only_block(described, encoding, Access.unrestricted(tmp_path))
    parts = [
        read_shard(described, training_reader(described, Access.unrestricted(tmp_path)), number) for number in range(3)
    ]
    for part in parts:
        part.prepare(encoding)
    for number, part in enumerate(parts):
        assert part.batch_of(slice(None), 0).x.tobytes() == whole.x[rows_of_shard(whole.n, 3, number)].tobytes()
    assert whole.x[:, 0].mean() == pytest.approx(0)
    assert whole.x[:, 0].std() == pytest.approx(1)


def test_rows_with_missing_values_can_be_dropped(trained: Any) -> None:
    _, _, encoding = trained(missing="drop", features=["age", "city"], shards=2)
    assert encoding.stats.rows == 4
    assert encoding.stats.left_out_rows


def test_an_unseen_category_is_ignored_but_an_unseen_class_is_refused(trained: Any, tmp_path: Any) -> None:
    described, training, encoding = trained(test="new.csv", ignore=["weight"])
    (tmp_path / "new.csv").write_text("fruit,city,age\npear,Rome,20\n")
    batch = only_block(described, encoding, Access.unrestricted(tmp_path))
    assert batch.x.tolist() == [[20, 0, 0, 0, 0]]
    assert held_out_scores(described, training.theta, encoding, Access.unrestricted(tmp_path))["test_accuracy"] in (
        0,
        1,
    )
    (tmp_path / "new.csv").write_text("fruit,city,age\nkiwi,Graz,20\n")
    with pytest.raises(DataError, match=r"classes 'apple', 'fig', 'pear', but 1 rows have others, such as 'kiwi'"):
        only_block(described, encoding, Access.unrestricted(tmp_path))


@pytest.mark.parametrize(("repeated", "note"), [(130, "the 130 most frequent have a feature"), (0, "has no effect")])
def test_among_many_categories_only_repeated_ones_get_a_feature(
    trained: Any, tmp_path: Any, repeated: int, note: str
) -> None:
    names = [*range(300), *range(repeated)]
    (tmp_path / "names.csv").write_text("name,y\n" + "".join(f"name {each},{each % 2}\n" for each in names))
    (tmp_path / "new.csv").write_text("name,y\nname 0,0\nname 299,0\nUlm,0\n")
    described, training, encoding = trained(source="names.csv", test="new.csv")
    assert encoding.feature_names() == [*sorted(f"name=name {each}" for each in range(repeated)), "name: other"]
    other = [repeated] * 2
    assert only_block(described, encoding, Access.unrestricted(tmp_path)).x.argmax(axis=1).tolist() == [0, *other]
    status = pb.StatusResponse(job_json=described.to_json(), stats=training.controller.statistics.stats)
    assert any(
        "'name' has many different categories" in text and note in text for text in TrainingData.of(status).notes
    )


@pytest.mark.parametrize("sparse", [False, True])
def test_dense_and_sparse_rows_are_scaled_alike(sparse: bool) -> None:
    data = DataSection(source="data", standardize=True)
    scaling = Standardizer(np.array([2.0, 3.0]), np.array([4.0, 5.0]))
    encoding = Encoding(data, pb.DatasetStats(rows=9, features=2, sparse=sparse), scaling)
    x = np.array([[0.0, 1.0], [7.0, 0.0]])
    expected = (x - scaling.mean * (not sparse)) / scaling.std
    for rows in (x, csr_array(x)):
        found = encoding.apply(rows)
        np.testing.assert_allclose(found if isinstance(found, np.ndarray) else found.toarray(), expected)


@pytest.mark.parametrize("standardize", [False, True])
def test_an_empty_cell_of_sparse_rows_gets_the_mean(standardize: bool) -> None:
    data = DataSection(source="data", missing="mean", standardize=standardize)
    scaling = Standardizer(np.array([2.0, 3.0]), np.array([4.0, 5.0]))
    encoding = Encoding(data, pb.DatasetStats(rows=9, features=2, sparse=True), scaling)
    found = encoding.apply(csr_array(np.array([[0.0, np.nan], [7.0, 1.0]])))
    np.testing.assert_allclose(found.toarray(), np.array([[0, 3], [7, 1]]) / (scaling.std if standardize else 1))
