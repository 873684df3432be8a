"""Warnings of a model reach the user, wherever the model runs."""

from __future__ import annotations

import warnings
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.client.connection.status import Status
from paramserver.training.progress.stderr import progress_on_stderr
from paramserver.v1 import paramserver_pb2 as pb


class WarningModel:
    def __init__(self, name: str) -> None:
        self.name = name

    def init(self, rng: Any, batch: Any) -> Any:  # noqa: ARG002
        return {"steps": np.zeros(1, batch.y.dtype)}

    def loss_and_grad(self, params: Any, batch: Any) -> Any:
        warnings.warn(f"{self.name}: {batch.n} rows are few", stacklevel=1)
        if params["steps"][0] >= 5:
            warnings.warn(f"{self.name}: this takes long", stacklevel=1)
        return 1.0, {"steps": -np.ones_like(params["steps"])}


@pytest.mark.exhaustive
@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize(("workers", "name"), [(0, "here"), (2, "there")])
@pytest.mark.parametrize("progress", [None, lambda _: None])
def test_each_warning_is_logged_once(workers: int, name: str, progress: Any, caplog: Any, capfd: Any) -> None:
    name += "" if progress is None else " with progress"
    how: dict[str, Any] = {"steps": 9, "optimizer": "sgd", "learning_rate": 1.0, "run": False, "progress": progress}
    result = ps.train(WarningModel(name), (np.ones((9, 2)), np.zeros(9)), workers=workers, shards=2, **how)
    assert result.data is not None
    assert len(result.data.notes) == 2
    assert result.data.notes[0].endswith((f"): {name}: 4 rows are few", f"): {name}: 5 rows are few"))
    assert result.data.notes[1].endswith(f"): {name}: this takes long")
    assert [record.getMessage() for record in caplog.records if name in record.getMessage()] == [*result.data.notes]
    assert name not in capfd.readouterr().err


def test_the_command_line_prints_later_warnings_once(
    status: pb.StatusResponse, capsys: pytest.CaptureFixture[str]
) -> None:
    with progress_on_stderr(is_live=False) as show:
        for notes in ([], ["a guess"], ["a guess", "a warning"], ["a guess", "a warning"]):
            status.stats.CopyFrom(pb.DatasetStats(rows=9, features=2, notes=notes))
            show(ps.Update(Status(status), []))
    lines = capsys.readouterr().err.splitlines()
    assert [line for line in lines if "warning" in line] == ["warning: a guess", "warning: a warning"]
    assert sum("9 rows" in line for line in lines) == 1
