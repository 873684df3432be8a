"""The `progress` callbacks in examples/logging pass every loss and score on."""

from __future__ import annotations

import runpy
import struct
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

LOGGING = Path(__file__).parents[2] / "examples/logging"

#: Name, step and value.
Scalar = tuple[str, int, float]


def run(example: str) -> list[Scalar]:
    """Run an example, and return the losses and scores of its result."""
    result = runpy.run_path(str(LOGGING / example), run_name="__main__")["result"]
    assert len(result.validations) == 3
    losses = [("loss/training", point.step, point.loss) for point in result.history]
    scores = [(f"{name}/validation", v.step, value) for v in result.validations for name, value in v.scores.items()]
    return sorted([*losses, *scores])


def test_tensorboard_gets_losses_and_scores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from tensorboardX.proto.event_pb2 import Event

    monkeypatch.chdir(tmp_path)
    expected = run("to_tensorboard.py")
    (file,) = (tmp_path / "tensorboard/first").iterdir()
    data, start, found = file.read_bytes(), 0, list[Scalar]()
    while start < len(data):
        # Each record has a length and a checksum before it, and a checksum after it.
        (length,) = struct.unpack_from("<Q", data, start)
        event = Event.FromString(data[start + 12 : start + 12 + length])
        start += length + 16
        found += [(value.tag, event.step, value.simple_value) for value in event.summary.value]
    assert sorted(found) == [(name, step, pytest.approx(value)) for name, step, value in expected]


def test_mlflow_gets_losses_and_scores(monkeypatch: pytest.MonkeyPatch) -> None:
    found: list[Scalar] = []
    mlflow = SimpleNamespace(
        start_run=nullcontext, log_params=dict, log_metric=lambda key, value, step: found.append((key, step, value))
    )
    monkeypatch.setitem(sys.modules, "mlflow", mlflow)
    expected = run("to_mlflow.py")
    assert sorted(found) == expected
