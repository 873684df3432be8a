"""What the loggers pass on to TensorBoard and MLflow."""

from __future__ import annotations

import struct
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import paramserver as ps
from tests.jobs import make_job

JOB = make_job(data={"validation": "builtin:linear"}, train={"epochs": 3})


def scalars(folder: Path) -> dict[str, list[tuple[int, float]]]:
    """Read TensorBoard event files. Each record has a length and a checksum before it, and a checksum after it."""
    from tensorboardX.proto.event_pb2 import Event

    found: dict[str, list[tuple[int, float]]] = {}
    for file in folder.iterdir():
        data, start = file.read_bytes(), 0
        while start < len(data):
            (length,) = struct.unpack_from("<Q", data, start)
            event = Event.FromString(data[start + 12 : start + 12 + length])
            start += length + 16
            for value in event.summary.value:
                found.setdefault(value.tag, []).append((event.step, value.simple_value))
    return found


def test_tensorboard_gets_losses_and_scores(tmp_path: Path) -> None:
    logger = ps.TensorBoardLogger(tmp_path / "board")
    result = ps.train(JOB, workers=0, run=tmp_path / "run", progress=logger)
    found = scalars(tmp_path / "board")
    assert found["loss/training"] == [(point.step, pytest.approx(point.loss)) for point in result.history]
    for name in ("loss", "rmse", "r2"):
        expected = [(each.step, pytest.approx(each.scores[name])) for each in result.validations]
        assert found[f"{name}/validation"] == expected


class Recorder:
    """Has the methods of `MlflowClient` that the logger calls."""

    def __init__(self, _uri: str | None) -> None:
        self.calls: list[tuple[Any, ...]] = []

    def get_experiment_by_name(self, _name: str) -> None:
        return None

    def create_experiment(self, name: str) -> str:
        return f"id of {name}"

    def create_run(self, experiment_id: str, run_name: str | None) -> Any:
        self.calls.append(("run", experiment_id, run_name))
        return SimpleNamespace(info=SimpleNamespace(run_id="r"))

    def log_param(self, _run: str, key: str, value: Any) -> None:
        self.calls.append((key, value))

    def log_batch(self, _run: str, metrics: list[Any]) -> None:
        self.calls += [(name, step, value) for name, value, _, step in metrics]

    def set_terminated(self, _run: str, status: str) -> None:
        self.calls.append((status,))


def test_mlflow_gets_the_keys_of_the_job_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    entities = SimpleNamespace(Metric=lambda *values: values)
    monkeypatch.setitem(sys.modules, "mlflow", SimpleNamespace(MlflowClient=Recorder, entities=entities))
    logger = ps.MLflowLogger("lines", "first")
    result = ps.train(JOB, workers=0, run=tmp_path / "run", progress=logger)
    calls = logger._client.calls
    assert calls[0] == ("run", "id of lines", "first")
    assert ("train.epochs", 3.0) in calls
    assert [call for call in calls if call[0] == "loss/training"] == [
        ("loss/training", point.step, point.loss) for point in result.history
    ]
    assert ("loss/validation", 3, result.validations[-1].loss) in calls
    assert calls[-1] == ("FINISHED",)


def test_mlflow_gets_no_file_names_because_it_could_refuse_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "mlflow", SimpleNamespace(MlflowClient=Recorder, entities=SimpleNamespace()))
    (tmp_path / "rows > 3.csv").write_text("x,y\n1,2\n3,4\n")
    logger = ps.MLflowLogger("lines", "first")
    data = {"source": "rows > 3.csv", "label": "y", "shards": 1}
    monkeypatch.setattr(logger, "_entities", SimpleNamespace(Metric=lambda *values: values))
    result = ps.train(make_job(data=data, train={"epochs": 1}), workers=0, base=tmp_path, progress=logger)
    assert [*result.job.versions] == ["rows > 3.csv"]
    assert not [key for key, *_ in logger._client.calls if key.startswith("versions")]


@pytest.mark.parametrize(("logger", "library"), [("TensorBoardLogger", "tensorboardX"), ("MLflowLogger", "mlflow")])
def test_a_missing_library_is_named(logger: str, library: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, library, None)
    with pytest.raises(ps.RequestError, match=rf"{logger} needs {library}, which is missing: pip install"):
        getattr(ps, logger)("anywhere")
