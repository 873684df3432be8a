"""If all workers follow the same versions, their pushes prefetch the next version from the other servers."""

from __future__ import annotations

from typing import Any

import pytest

from paramserver.wire.job.schema import Job
from tests.support.server.several_servers import Action, told, train
from tests.support.workloads.table_job import make_job as with_tables
from tests.support.workloads.wide_job import make_job


def scoring_pulls(job: dict[str, Any]) -> int:
    """Return the pulls for the final loss. Each of the two workers has prefetched only for its first shard."""
    return Job.from_dict(job).data.shards - 2


@pytest.mark.long
@pytest.mark.parametrize(
    "tables",
    [
        {},
        {"wire": {"push": "bf16", "pull": "bf16"}},
        {"optimizer": {"clip_norm": 0.3}},
        {"data": {"shards": 5}},
    ],
    ids=["plain", "bf16", "clip_norm", "several shards"],
)
@pytest.mark.parametrize("count", [2, 3])
def test_a_worker_pulls_from_each_server_only_once_and_gets_the_bits_of_one_server(
    monkeypatch: pytest.MonkeyPatch, tables: dict[str, Any], count: int
) -> None:
    job = make_job(**tables)
    expected = train(monkeypatch, job, 1)
    kinds = told(monkeypatch)
    assert train(monkeypatch, job, count) == expected
    assert kinds.count("pull") == (2 + scoring_pulls(job)) * (count - 1)


@pytest.mark.parametrize(
    "tables",
    [
        {"train": {"mode": "async"}, "data": {"shards": 1}},
        {"train": {"backup_workers": 1}},
    ],
    ids=["async", "backup_workers"],
)
def test_workers_do_not_prefetch_if_the_next_version_is_uncertain(
    monkeypatch: pytest.MonkeyPatch, tables: dict[str, Any]
) -> None:
    kinds = told(monkeypatch)
    train(monkeypatch, make_job(**tables), 2)
    assert kinds.count("pull") >= 6


def test_workers_prefetch_with_tables_too(monkeypatch: pytest.MonkeyPatch) -> None:
    job = with_tables("TwoTables", train={"dtype": "float32"}, optimizer={"name": "adam", "l1": 0.0})
    expected = train(monkeypatch, job, 1)
    kinds = told(monkeypatch)
    assert train(monkeypatch, job, 2) == expected
    assert kinds.count("pull") == 2 + scoring_pulls(job)


@pytest.mark.long
def test_a_worker_that_takes_over_within_a_round_gets_the_version_of_that_round(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The worker has already pushed its own shard and requested the next version."""
    job = make_job(train={"steps": 12}, data={"shards": 3})
    expected = train(monkeypatch, job, 1)
    actions: dict[int, Action] = {
        2: lambda servers: servers.workers["b"].cancel(),
        4: lambda servers: servers.kill_worker("b"),
        6: lambda servers: servers.workers["a"].cancel(),
        8: lambda servers: servers.kill_worker("a"),
    }
    kinds = told(monkeypatch)
    assert train(monkeypatch, job, 2, actions=actions) == expected
    # Two pulls at the start, and more after the takeovers.
    assert kinds.count("pull") > 2
