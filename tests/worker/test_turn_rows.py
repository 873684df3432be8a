"""A worker pulls the embedding rows of several shards in one request, within a limit, and gets the same result."""

from __future__ import annotations

from statistics import median
from typing import Any

import pytest

from paramserver.models.batches import Batch
from paramserver.models.loading.access import Access
from paramserver.wire.job.schema import Job
from paramserver.worker import turn_rows
from paramserver.worker.exchange.embedding_rows import pull_rows_of_batches
from tests.support.server.in_process import Training, at_once, hash_parameters
from tests.support.workloads.sparse_tasks import LogisticRows
from tests.support.workloads.table_job import make_job

STEPS = 12


def built_in_job(**sections: Any) -> Job:
    """Return a job whose model has two tables."""
    return Job.from_dict(make_job(**sections).model_dump() | {"task": {"use": "factorization_machine"}})


def train(job: Job, **limits: int) -> tuple[str, list[list[int]]]:
    """Train with one worker. Return the hash of θ, and for each request the bytes of each shard's keys and rows."""
    requests = []

    async def pull(servers: Any, assignment: Any, tables: Any, batches: Any) -> Any:
        pulled = await pull_rows_of_batches(servers, assignment, tables, batches)
        requests.append([sum(rows.nbytes + 8 * len(rows) for rows in each.values()) for each in pulled])
        return pulled

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(turn_rows, "pull_rows_of_batches", pull)
        for name, value in limits.items():
            patch.setattr(turn_rows, name, value)
        training = Training(job, access=Access.unrestricted()).finish(at_once)
    return hash_parameters(training.controller.store), requests


def test_shared_requests_give_the_bits_of_separate_ones() -> None:
    job = built_in_job(data={"shards": 6})
    shared, requests = train(job)
    assert [len(each) for each in requests] == [4, 2] * STEPS
    assert shared == train(job, MAX_SHARDS_PER_PULL=1)[0]


def test_the_rows_of_a_shared_request_fit_in_the_limit() -> None:
    job = built_in_job(data={"shards": 6})
    unlimited, requests = train(job)
    # Some pairs of batches fit, and others do not.
    limit = 2 * int(median(size for each in requests for size in each))
    limited, requests = train(job, MAX_SHARED_BYTES=limit)
    assert {1, 2} <= {len(each) for each in requests}
    assert all(sum(each) <= limit for each in requests if len(each) > 1)
    assert limited == unlimited


@pytest.mark.parametrize("settings", [{"mode": "async"}, {"mode": "ssp"}, {"backup_workers": 1}])
def test_each_shard_pulls_its_own_rows_if_they_can_change_during_a_turn(settings: dict[str, Any]) -> None:
    _, requests = train(built_in_job(train=settings))
    assert {len(each) for each in requests} == {1}


class KeepsItsBatch(LogisticRows):
    """Computes the gradient of the batch that `keys` has last seen, and changes that batch."""

    def keys(self, batch: Batch) -> dict[str, Any]:
        self.batch = batch
        batch.x.indices = batch.x.indices + 1
        return super().keys(batch)

    def loss_and_grad(self, params: dict[str, Any], _batch: Batch) -> tuple[float, dict[str, Any]]:
        return super().loss_and_grad(params, self.batch)


def test_a_class_of_the_user_gets_one_batch_at_a_time() -> None:
    job = Job.from_dict(make_job().model_dump() | {"task": {"use": f"{__name__}:KeepsItsBatch"}})
    assert train(job) == train(job, MAX_SHARDS_PER_PULL=1)
