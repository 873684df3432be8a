"""A module with short steps gets advice on its shards, and is not moved to another thread if that would matter."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

import paramserver as ps  # noqa: E402
from paramserver.training.progress import shard_advice  # noqa: E402

PROJECT = """
import sqlite3, sys, torch
from paramserver.torch import Model

class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.database = sqlite3.connect(":memory:")

    def __len__(self):
        return 64

    def __getitem__(self, row):
        x = torch.tensor(self.database.execute("select ? / 64.0", [row]).fetchone())
        return x, 2 * x

def from_database():
    return Rows()

def tensors():
    return torch.ones(64, 1), torch.ones(64, 1)

class Flushing(torch.nn.Linear):
    is_flushing = None

    def forward(self, x):
        if self.is_flushing is None:
            self.is_flushing = torch.set_flush_denormal(True)
        assert (sys.float_info.min / 2 == 0) == self.is_flushing
        return super().forward(x)

def line():
    return Model(lambda: torch.nn.Linear(1, 1), torch.nn.MSELoss())

def flushing():
    return Model(lambda: Flushing(1, 1), torch.nn.MSELoss())
"""


@pytest.mark.long
@pytest.mark.parametrize(("model", "data"), [("line", "from_database"), ("flushing", "tensors")])
def test_code_that_depends_on_its_thread_stays_in_it(tmp_path: Path, model: str, data: str) -> None:
    (tmp_path / "net.py").write_text(PROJECT, encoding="utf-8")
    job = ps.Job.from_dict({"task": {"use": f"net.py:{model}"}, "data": {"source": f"net.py:{data}"}})
    assert ps.train(job, base=tmp_path, workers=1, batch_size=8, steps=100).steps == 100


@pytest.mark.parametrize(
    ("settings", "advised"),
    [
        ({}, 1),
        pytest.param({"workers": 2}, 2, marks=pytest.mark.long),
        ({"shards": 1}, None),
        ({"short_pass_s": 1e-9}, None),
        ({"mode": "async"}, None),
        ({"batch_of": "shard"}, None),
        ({"reduce": "sum"}, None),
        ({"local_steps": 2}, None),
    ],
)
def test_fewer_shards_are_advised_once_if_they_only_change_the_speed(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, settings: dict[str, Any], advised: int | None
) -> None:
    settings = {"workers": 0, "batch_size": 128, "steps": 30, **settings}
    monkeypatch.setattr(shard_advice, "MIN_TIMED_S", 0)
    monkeypatch.setattr(shard_advice, "SHORT_PASS_S", settings.pop("short_pass_s", 60))
    monkeypatch.setattr("paramserver.wire.logs._logged", set())
    with caplog.at_level(logging.WARNING):
        ps.train(torch.nn.Linear(2, 1), (torch.randn(512, 2), torch.randn(512, 1)), loss=torch.nn.MSELoss(), **settings)
    lines = [line for line in caplog.messages if "is faster" in line]
    assert len(lines) == bool(advised)
    assert all(f"shards={advised} " in line and "changes the result slightly" in line for line in lines)
