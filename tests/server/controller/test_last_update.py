"""Nobody computes a gradient after the last update, so the server checks its result."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.models.loading.access import Access
from paramserver.server.engine import events as ev
from paramserver.server.engine.scoring import final_loss
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.partition.store import Store
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.wire.job.schema import Job, ServerSection
from paramserver.wire.tensors.layout import Array
from paramserver.worker.compute import GradientComputation
from paramserver.worker.exchange.gradient import Gradient
from tests.support.server.in_process import Training, at_once
from tests.support.server.several_servers import train
from tests.support.storage import wal
from tests.support.workloads.table_job import make_job

STEPS = 3

pytestmark = pytest.mark.filterwarnings("ignore:overflow encountered")


def job(**train_keys: Any) -> Job:
    return Job.from_dict(
        {
            "task": {"use": "linear_regression"},
            "data": {"source": "builtin:linear", "shards": 2},
            "train": {"steps": STEPS, **train_keys},
            "optimizer": {"name": "sgd", "learning_rate": 1e30},
        }
    )


def overflows_in_last_step(place: int) -> Any:
    """Return the computation of a gradient that makes one element of θ infinite in the last step."""

    async def compute(
        _: GradientComputation, theta: dict[str, Array], _shard: int, step: int, _out: object
    ) -> Gradient:
        flat = np.zeros(sum(values.size for values in theta.values()), np.float32)
        flat[place] = 1e30 if step == STEPS - 1 else 0.0
        arrays, start = {}, 0
        for name, values in theta.items():
            arrays[name] = flat[start : start + values.size].reshape(values.shape)
            start += values.size
        return Gradient(1.0, arrays, 1)

    return compute


@pytest.mark.parametrize("mode", ["sync", "async", "ssp"])
def test_a_job_is_not_done_if_its_last_update_overflows(mode: str) -> None:
    engine = Training(job(mode=mode), access=Access.unrestricted()).finish(overflows_in_last_step(0)).controller.engine
    assert (engine.phase, engine.failure) == ("failed", "not_finite")
    assert engine.reason.startswith("the run diverged: lower learning_rate=1e+30")
    assert "holds -inf at element 0" in engine.reason


@pytest.mark.parametrize("count", [2, 3])
def test_each_of_several_servers_checks_its_part(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    size = sum(
        values.size
        for values in Training(job(), access=Access.unrestricted()).finish(overflows_in_last_step(0)).theta.values()
    )
    for place in range(size):
        compute = overflows_in_last_step(place)
        with pytest.raises(AssertionError, match=r"the run diverged: .* holds -inf at element"):
            train(monkeypatch, job(), count, computes={"a": compute, "b": compute})


class Logged(wal.Logged):
    def look(self) -> None:
        self.checkpointer.save_if_due()


def test_a_restarted_server_detects_the_overflow_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    logged = job(mode="async").model_copy(update={"server": ServerSection(durability="log")})
    training = Logged(tmp_path, logged).finish(overflows_in_last_step(0))
    assert training.controller.engine.phase == "failed"

    async def restart() -> str:
        directory = StateDirectory(tmp_path)
        jobs = JobManager(directory)
        assert jobs.controller is not None
        # No worker returns for the final loss.
        monkeypatch.setattr(final_loss, "PATIENCE_S", 0.0)
        for _ in range(2):
            jobs.controller.feed(ev.Tick())
        reason = f"{jobs.controller.engine.phase}: {jobs.controller.engine.reason}"
        await jobs.close()
        directory.close()
        return reason

    assert asyncio.run(restart()).startswith("failed: the run diverged")


def test_tables_are_checked_too() -> None:
    store = Training(make_job(), access=Access.unrestricted()).finish(at_once).controller.store
    assert store is not None
    assert store.tables is not None
    assert store.why_unusable() == ""
    store.tables._rows[0]._store.columns["rows"].values[store.tables.counts["w"] - 1] = np.inf
    assert store.why_unusable() == "table 'w' holds values that are not finite"


def test_a_job_is_not_done_if_the_server_fails_at_its_last_update(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = Store.apply

    def fail(store: Store, version: int, *arguments: Any) -> float | None:
        if version == STEPS:
            raise MemoryError("no room")
        return apply(store, version, *arguments)

    monkeypatch.setattr(Store, "apply", fail)
    engine = Training(job(), access=Access.unrestricted()).finish(overflows_in_last_step(0)).controller.engine
    assert (engine.phase, engine.reason) == ("failed", "the server failed at version 3: MemoryError: no room")
