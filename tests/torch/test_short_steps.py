"""A module with short steps gets advice on its shards, and is not moved to another thread if that would matter."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

import paramserver as ps  # noqa: E402
from paramserver.training.progress import shard_advice  # noqa: E402
from tests.support.processes.cluster import Cluster  # noqa: E402

PROJECT = """
import sqlite3, sys, threading, time, torch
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

class Autocasting(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 1)
        torch.set_autocast_enabled("cpu", True)
        torch.set_autocast_cache_enabled(False)
        self.thread = threading.get_ident()

    def forward(self, x):
        assert threading.get_ident() == self.thread
        return super().forward(x).float()

class Sleeping(torch.nn.Linear):
    def forward(self, x):
        time.sleep(0.002)
        if threading.current_thread() is threading.main_thread():
            open(__file__ + ".in-loop", "w").close()
        return super().forward(x)

class SlowLookup(torch.nn.EmbeddingBag):
    has_slept = False

    def forward(self, x):
        # Only the pass that finds the ids runs without gradients.
        if not (self.has_slept or torch.is_grad_enabled()) and threading.current_thread() is threading.main_thread():
            self.has_slept = True
            open("slept", "w").close()
            time.sleep(3)
        return super().forward(x.long())

def slow_lookup():
    return Model(lambda: SlowLookup(2, 1, sparse=True), torch.nn.MSELoss())

def autocasting():
    return Model(Autocasting, torch.nn.MSELoss())

def sleeping():
    return Model(lambda: Sleeping(1, 1), torch.nn.MSELoss())

def line():
    return Model(lambda: torch.nn.Linear(1, 1), torch.nn.MSELoss())

def flushing():
    return Model(lambda: Flushing(1, 1), torch.nn.MSELoss())
"""


def train_on_a_worker(folder: Path, model: str, data: str) -> ps.Result:
    (folder / "net.py").write_text(PROJECT, encoding="utf-8")
    job = ps.Job.from_dict({"task": {"use": f"net.py:{model}"}, "data": {"source": f"net.py:{data}"}})
    # This process builds the module too, so restore the settings that it changes.
    try:
        with torch.autocast("cpu", enabled=False):
            return ps.train(job, base=folder, workers=1, batch_size=8, steps=100)
    finally:
        torch.set_flush_denormal(False)


@pytest.mark.long
def test_steps_of_a_few_milliseconds_run_in_the_event_loop(tmp_path: Path) -> None:
    train_on_a_worker(tmp_path, "sleeping", "tensors")
    assert (tmp_path / "net.py.in-loop").exists()


@pytest.mark.long
def test_a_long_search_for_ids_in_the_event_loop_keeps_its_lease(cluster: Cluster) -> None:
    (cluster.folder / "net.py").write_text(PROJECT, encoding="utf-8")
    control = cluster.server()
    cluster.workers(control, "w")
    data = {"source": "net.py:tensors", "shards": 1, "batch_size": 8}
    control.submit(
        {"task": {"use": "net.py:slow_lookup"}, "data": data, "train": {"steps": 200}, "server": {"lease_s": 2.0}}
    )
    status = control.finish()
    assert status.state == "done", status.reason
    assert (cluster.folder / "slept").exists(), "no ids were found in the event loop"
    assert [(shard.worker, shard.term) for shard in status.shards] == [("w", 1)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("model", "data"), [("line", "from_database"), ("flushing", "tensors"), ("autocasting", "tensors")]
)
def test_code_that_depends_on_its_thread_stays_in_it(tmp_path: Path, model: str, data: str) -> None:
    assert train_on_a_worker(tmp_path, model, data).steps == 100


@pytest.mark.parametrize(
    ("settings", "advised"),
    [
        ({}, 1),
        pytest.param({"workers": 2}, 2, marks=pytest.mark.long),
        ({"shards": 1}, None),
        ({"short_pass_s": 1e-9}, None),
        ({"mode": "async"}, None),
        ({"batch_of": "shard"}, None),
        ({"shards": 2, "shard_weights": [1, 2]}, None),
        ({"contiguous_shards": True}, None),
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
    lines = [line for line in caplog.messages if "would be faster" in line]
    assert len(lines) == bool(advised)
    assert all(f"shards={advised} " in line and "changes the result slightly" in line for line in lines)


def test_a_loader_may_reuse_its_buffer_for_every_batch() -> None:
    ids = torch.arange(512).remainder(50).unsqueeze(1)
    examples = torch.utils.data.TensorDataset(ids, ids.float().sin())

    def train(buffer: Any) -> str:
        def collate(items: list[Any]) -> tuple[Any, Any]:
            x, y = zip(*items, strict=True)
            return torch.stack(x), torch.stack(y, out=None if buffer is None else buffer[: len(y)])

        torch.manual_seed(0)
        module = torch.nn.Sequential(torch.nn.Embedding(50, 1, sparse=True), torch.nn.Flatten())
        loader = torch.utils.data.DataLoader(examples, batch_size=128, collate_fn=collate)
        return ps.train(module, loader, loss=torch.nn.MSELoss(), workers=0, steps=10).theta_sha256

    assert train(torch.empty(512, 1)) == train(None)
