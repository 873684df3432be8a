"""The changes for other modes, batches and numbers of workers make valid jobs with the same global batch."""

from __future__ import annotations

import tomllib
from typing import Any

import pytest

from paramserver import Job
from paramserver.lab.planner.recipes import as_toml, async_changes, for_workers, twice_the_batch, with_changes


def job(**sections: dict[str, Any]) -> Job:
    data = {"source": "builtin:linear", "shards": 4, "batch_size": 64, **sections.pop("data", {})}
    return Job.from_dict({"task": {"use": "linear_regression"}, "data": data, **sections}).with_all_set()


def test_async_changes_only_the_mode() -> None:
    assert async_changes(job()) == {"train.mode": "async"}
    assert async_changes(job(train={"reduce": "sum"})) == {"train.mode": "async"}
    assert async_changes(job(online={"epochs": 1})) == {"train.mode": "async"}
    assert async_changes(job(train={"aggregate": "median"})) == {}


@pytest.mark.parametrize(("optimizer", "rate"), [("sgd", 0.2), ("adam", 0.141)])
def test_a_larger_batch_has_a_larger_learning_rate(optimizer: str, rate: float) -> None:
    changes = twice_the_batch(job(optimizer={"name": optimizer}))
    assert changes == {"data.batch_size": 128, "optimizer.learning_rate": rate}


def test_full_batches_and_local_steps_are_left_unchanged() -> None:
    assert twice_the_batch(job(data={"batch_size": 0})) == {}
    assert twice_the_batch(job(train={"local_steps": 4})) == {}


@pytest.mark.parametrize("batch_of", ["shard", "step"])
def test_more_shards_for_more_workers_keep_the_batch_of_a_step(batch_of: str) -> None:
    before = job(data={"batch_of": batch_of})
    after = with_changes(before, for_workers(before, 8))
    assert after.data.shards == 8
    rows = [each.data.batch_size * (each.data.shards if batch_of == "shard" else 1) for each in (before, after)]
    assert rows[0] == rows[1]
    assert for_workers(before, 4) == {}


def test_changes_are_shown_as_lines_of_the_job_file() -> None:
    changes = {**async_changes(job()), "optimizer.learning_rate": 0.025}
    assert tomllib.loads(as_toml(changes)) == {"train": {"mode": "async"}, "optimizer": {"learning_rate": 0.025}}
