"""The description of the data that a user sees, and the files that are saved with θ."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

import paramserver as ps
from paramserver.models.loading.access import Access
from paramserver.tabular.training_data import TrainingData, encoding_of
from paramserver.training.directory.run_directory import RunDirectory
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import Job
from tests.support.held_out import held_out_scores, only_block
from tests.support.server.in_process import Training, at_once


def train(folder: Path, use: str, **data: Any) -> tuple[Job, dict[str, Any], pb.StatusResponse]:
    """Train on `train.csv` in this process; return the job, θ, and the status that the server would report."""
    job = Job.from_dict(
        {
            "task": {"use": use, "options": {"hidden": [4]} if use == "mlp" else {}},
            "data": {"source": str(folder / "train.csv"), "test": str(folder / "test.csv"), "batch_size": 0, **data},
            "train": {"steps": 100, "dtype": "float64"},
            "optimizer": {"learning_rate": 0.3, "name": "adam"} if use == "mlp" else {"learning_rate": 0.5},
        }
    )
    training = Training(job, access=Access.unrestricted()).finish(at_once, at_once)
    assert training.controller.engine.phase == "done", training.controller.engine.reason
    moments = (
        b""
        if training.controller.statistics.moments is None
        else training.controller.statistics.moments.to_flat().tobytes()
    )
    status = pb.StatusResponse(job_json=job.to_json(), stats=training.controller.statistics.stats, moments=moments)
    return job, training.theta, status


def write(path: Path, x: Any, y: Any, titles: str = "age,income,y") -> None:
    np.savetxt(path, np.column_stack([x, y]), fmt="%.17g", delimiter=",", header=titles, comments="")


def test_theta_and_its_companion_files_predict_raw_rows_after_a_standardised_run(tmp_path: Path) -> None:
    random = np.random.default_rng(1)
    x = random.normal([40, 2000], [12, 300], (80, 2))
    y = 3 * x[:, 0] + 0.2 * x[:, 1] + 7 + random.normal(size=80)
    write(tmp_path / "train.csv", x[:60], y[:60])
    write(tmp_path / "test.csv", x[60:], y[60:])
    job, theta, status = train(tmp_path, "linear_regression", standardize=True)
    reported = held_out_scores(job, theta, encoding_of(job, status), Access.unrestricted(tmp_path))

    with RunDirectory(tmp_path / "run") as directory:
        data = TrainingData.of(status)
        directory.write_data(data.summary(), data.scaling)
        directory.finish(theta, {})
    assert json.loads((tmp_path / "run/data.json").read_text())["columns"] == ["age", "income"]
    scaling, learnt = load_file(tmp_path / "run/scaling.safetensors"), np.load(tmp_path / "run/theta.npz")
    predicted = (x[60:] - scaling["mean"]) / scaling["deviation"] @ learnt["w"] + learnt["b"]
    assert np.sqrt(np.mean((predicted - y[60:]) ** 2)) == pytest.approx(reported["test_rmse"], rel=1e-9)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("use", "y", "line", "metric"),
    [
        ("softmax_regression", [1, 2, 3], "60 rows, 2 features, 3 classes (1, 2, 3), label 'y'", "test_accuracy"),
        ("logistic_regression", [1, 2], "60 rows, 2 features, 2 classes (1, 2), label 'y'", "test_accuracy"),
        ("logistic_regression", [4, 2], "60 rows, 2 features, 2 classes (2, 4), label 'y'", "test_accuracy"),
        ("mlp", [0, 1, 2], "60 rows, 2 features, 3 classes, label 'y'", "test_accuracy"),
        ("mlp", np.arange(30) + 0.5, "60 rows, 2 features, numeric label 'y'", "test_r2"),
        ("linear_regression", [1, 2, 3], "60 rows, 2 features, numeric label 'y'", "test_r2"),
    ],
)
def test_the_data_summary_describes_the_labels_correctly(
    tmp_path: Path, use: str, y: Any, line: str, metric: str
) -> None:
    labels = np.resize(list(y), 60)
    # The rows are sorted by label, so no shard sees all labels.
    labels.sort()
    x = (np.random.default_rng(1).normal(size=(60, 2)) / 3 + (labels[:, None] - labels.mean()) / labels.std()) / 2
    write(tmp_path / "train.csv", x, labels)
    write(tmp_path / "test.csv", x[::2], labels[::2])
    job, theta, status = train(tmp_path, use)
    data = TrainingData.of(status)
    assert str(data) == line
    assert not data.notes
    metrics = held_out_scores(job, theta, encoding_of(job, status), Access.unrestricted(tmp_path))
    assert metrics[metric] > 0.6


@pytest.mark.parametrize(
    ("count", "line"),
    [(2, "2 classes (kind-a, kind-b)"), (10, "kind-i, kind-j)"), (11, "11 classes (kind-a, kind-b, … kind-k)")],
)
def test_the_data_summary_describes_any_number_of_named_classes(count: int, line: str) -> None:
    names = np.array([f"kind-{chr(ord('a') + number)}" for number in range(count)])
    x = np.eye(count).repeat(3, axis=0)
    result = ps.train("softmax_regression", (x, names.repeat(3)), steps=2, workers=0)
    assert line in str(result.data)


@pytest.mark.long
def test_test_labels_that_training_never_saw_matter_to_classifiers_only(tmp_path: Path) -> None:
    x = np.random.default_rng(1).normal(size=(12, 2))
    write(tmp_path / "train.csv", x, np.resize([1, 2, 3], 12))
    write(tmp_path / "test.csv", x, np.resize([1, 2, 3, 4], 12))
    job, _, status = train(tmp_path, "linear_regression")
    assert only_block(job, encoding_of(job, status), Access.unrestricted(tmp_path)).n == 12
    job, _, status = train(tmp_path, "softmax_regression")
    with pytest.raises(DataError, match=r"classes 1 to 3, but 3 rows have others, such as 4"):
        only_block(job, encoding_of(job, status), Access.unrestricted(tmp_path))


def test_hashed_categories_keep_their_names(tmp_path: Path) -> None:
    cells = [(city, number % 2000, int(city == "Oslo")) for number in range(1000) for city in ("Oslo", "Graz", "")]
    folder = tmp_path / "train"
    folder.mkdir()
    for part, rows in enumerate((cells[:10], cells[10:])):
        lines = "".join(f"{city},{user},{y}\n" for city, user, y in rows)
        (folder / f"part-{part}.csv").write_text("city,user,y\n" + lines)

    def learnt() -> tuple[dict[str, float], TrainingData]:
        options = {"hash": ["user", "city"], "shards": 3, "epochs": 1}
        result = ps.train("sparse_logistic_regression", str(folder), workers=0, **options)
        weights = dict(zip(result.theta["w.keys"].tolist(), result.theta["w.rows"][:, 0].tolist(), strict=True))
        assert result.data is not None
        return {name: weights[key] for name, key in result.data.keys.items()}, result.data

    weights, data = learnt()
    cities = {name: weight for name, weight in weights.items() if name.startswith("city=")}
    assert cities.keys() == {"city=", "city=Graz", "city=Oslo"}
    assert max(cities, key=lambda name: cities[name]) == "city=Oslo"
    assert len(weights) == 3 + 1000
    assert data.summary()["keys"] == data.keys

    # More categories than are listed.
    (folder / "part-2.csv").write_text("city,user,y\nBari,one more,1\n")
    assert [*learnt()[0]] == ["city=", "city=Bari", "city=Graz", "city=Oslo"]


@pytest.mark.parametrize(("third", "warns"), [("NA", True), ("NULL", True), ("none", False)])
def test_a_class_that_looks_like_a_missing_label_is_reported(tmp_path: Path, third: str, warns: bool) -> None:
    for name in ("train.csv", "test.csv"):
        (tmp_path / name).write_text("x,y\n" + f"1.5,a\n2.5,b\n0.5,{third}\n" * 8, encoding="utf-8")
    notes = TrainingData.of(train(tmp_path, "logistic_regression", label="y")[2]).notes
    assert any(f"the label {third!r} counts as a class" in note for note in notes) == warns
