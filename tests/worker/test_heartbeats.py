"""Heartbeats continue while user code runs or data is read, and end with their stream."""

from __future__ import annotations

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest

from paramserver import Table
from paramserver.models.batches import Batch
from paramserver.models.loading.access import Access
from paramserver.server.engine import events as ev
from paramserver.wire.job.schema import Job
from paramserver.wire.progress import reading
from paramserver.worker.data.job_data import JobData
from tests.support.server.in_process import Training
from tests.worker.scripted_server import followed, work

JOB = Job.from_dict({"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear", "shards": 2}})


def test_heartbeats_end_with_their_stream_if_the_last_message_changed_their_interval() -> None:
    last = work((0, 1, 5))
    last.work.heartbeat_s = 50.0
    # This fails if any task is still running.
    followed(JOB, last)


#: Set whenever the server receives a heartbeat.
HEARD = threading.Event()
#: How often each part of the user's code had to wait for a heartbeat.
WAITED: Counter[str] = Counter()


def take_long(what: str) -> None:
    """Return once a heartbeat has been sent."""
    WAITED[what] += 1
    HEARD.clear()
    assert HEARD.wait(5.0), f"no heartbeat during {what}"


def load() -> tuple[Any, Any]:
    take_long("reading")
    return np.ones((8, 2)), np.ones(8)


class Slow:
    """A model whose methods all take long."""

    def __init__(self) -> None:
        take_long("the constructor")

    def tables(self) -> dict[str, Table]:
        take_long("tables")
        return {"v": Table(1)}

    def keys(self, batch: Batch) -> dict[str, Any]:
        take_long("keys")
        return {"v": np.arange(batch.n)}

    def init(self, _rng: object, _batch: Batch) -> dict[str, Any]:
        take_long("init")
        return {"w": np.zeros(2)}

    def loss_and_grad(self, params: dict[str, Any], _batch: Batch) -> tuple[float, dict[str, Any]]:
        take_long("a step")
        return 1.0, {name: np.zeros_like(values) for name, values in params.items()}


def test_heartbeats_continue_while_data_is_read_or_user_code_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    prepare = JobData.prepare

    def slow_prepare(*arguments: Any) -> None:
        take_long("preparing")
        prepare(*arguments)

    monkeypatch.setattr(JobData, "prepare", slow_prepare)
    WAITED.clear()
    job = {
        "task": {"use": f"{__name__}:Slow"},
        "data": {"source": f"{__name__}:load", "shards": 2},
        "train": {"steps": 2, "dtype": "float64"},
        "server": {"lease_s": 0.1},
    }
    with ThreadPoolExecutor(1) as thread:
        training = Training(
            job, on_message=lambda _: HEARD.set(), executor=thread, access=Access.unrestricted()
        ).finish(None)
    assert training.controller.engine.phase == "done", training.controller.engine.reason
    assert WAITED == {
        "the constructor": 1,
        "tables": 1,
        "reading": 1,
        "preparing": 1,
        "init": 1,
        # Each of the two shards has two steps and the final loss.
        "keys": 6,
        "a step": 6,
    }


#: Set when the server knows that a worker is reading.
HEARD_OF_READING = threading.Event()


def load_with_progress() -> tuple[Any, Any]:
    with reading(10**7) as report:
        report(10**6)
        assert HEARD_OF_READING.wait(5.0)
    return np.arange(16.0).reshape(8, 2), np.ones(8)


@pytest.mark.parametrize(("is_private", "total_bytes"), [(False, 10**7), (True, 0)])
def test_the_server_learns_of_reading_but_not_the_size_of_private_data(is_private: bool, total_bytes: int) -> None:
    reports: list[ev.ReadAdvanced] = []

    def on_message(training: Training) -> None:
        report = training.controller.engine.workers["w0"].reading
        if report is not None:
            reports.append(report)
            HEARD_OF_READING.set()

    HEARD_OF_READING.clear()
    job: dict[str, Any] = {
        "task": {"use": "linear_regression"},
        "data": {"source": f"{__name__}:load_with_progress", "shards": 1, "batch_size": 4, "batch_of": "step"},
        "train": {"steps": 1},
        "server": {"lease_s": 0.1},
    }
    if is_private:
        job["privacy"] = {"noise": 1.0, "clip": 1.0}
    with ThreadPoolExecutor(1) as thread:
        training = Training(job, on_message=on_message, executor=thread, access=Access.unrestricted()).finish(None)
    assert training.controller.engine.phase == "done", training.controller.engine.reason
    assert reports[0].total_bytes == total_bytes
    assert reports[0].done_bytes <= total_bytes / 10
    assert training.controller.engine.leases.reading.shard_s > 0
