"""Tables that are partitioned by key over several servers: their row limits, norms and exports."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import AsyncIterator
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.server.controller.export import table_rows
from paramserver.server.engine.stopping import StopRule
from paramserver.server.partition.embeddings.tablestore import exact_sum_terms
from paramserver.server.partition.export import TablePiece, merge_pieces
from paramserver.wire.job.schema import Job
from tests.support.server.in_process import at_once
from tests.support.server.several_servers import Servers, train
from tests.support.workloads.table_job import make_job


@pytest.mark.long
def test_killing_any_process_evicts_the_same_rows(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A round uses few rows, so the others are evicted by age."""
    server = {"snapshot_every_s": 0.01, "table_max_rows": 40}
    job = make_job("TwoTables", data={"batch_size": 2}, train={"steps": 60}, server=server)
    expected = train(monkeypatch, job, 2)
    assert expected["w.keys"] != train(monkeypatch, job, 1)["w.keys"]
    victims = [1, 0, 1]

    def kill(servers: Servers) -> None:
        servers.kill(victims.pop())

    assert train(monkeypatch, job, 2, tmp_path, {20: kill, 35: kill, 50: kill}) == expected


@pytest.mark.long
def test_the_norm_of_the_gradient_is_that_of_all_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    norms: dict[int, list[float]] = {1: [], 3: []}
    job = make_job("TwoTables", optimizer={"name": "sgd", "l1": 0.0}, stop={"tolerance": 1e-9})
    after_update = StopRule.after_update
    for count, found in norms.items():
        with monkeypatch.context() as patched:

            def note(rule: StopRule, norm: float, found: list[float] = found) -> str:
                found.append(norm)
                return after_update(rule, norm)

            patched.setattr(StopRule, "after_update", note)
            train(patched, job, count)
    assert len(norms[1]) == 12
    assert norms[1] == norms[3]


def test_each_server_enforces_its_share_of_the_row_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    job = make_job(server={"table_max_rows": 20})
    kept = np.frombuffer(train(monkeypatch, job, 2)["w.keys"], np.int64)
    assert 16 <= kept.size <= 20
    assert (np.diff(kept) > 0).all()


def test_a_row_sent_to_the_wrong_server_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker that partitions keys differently is refused, and the job fails with that reason."""
    monkeypatch.setattr(
        "paramserver.worker.exchange.embedding_rows.partition_of", lambda keys, _: np.zeros(keys.size, np.int64)
    )
    with pytest.raises(AssertionError, match=r"the row of key \d+ is on partition 1 of 2; this is partition 0 of 2"):
        train(monkeypatch, make_job(), 2, computes={"a": at_once})


async def in_pieces(keys: list[int], sizes: list[int]) -> AsyncIterator[TablePiece]:
    own, start = np.array(sorted(keys), np.int64), 0
    for size in sizes or [len(keys)]:
        part = own[start:] if size == 0 else own[start : start + size]
        start += part.size
        yield TablePiece(own.size, part, part[:, None] * 2.0)
        if start == own.size:
            return
    if start < own.size:
        yield TablePiece(own.size, own[start:], own[start:, None] * 2.0)


@pytest.mark.long
@given(
    keys=st.sets(st.integers(-50, 50), max_size=30),
    servers=st.integers(1, 4),
    sizes=st.lists(st.integers(1, 5), max_size=9),
)
def test_the_pieces_of_several_servers_become_one_table(keys: set[int], servers: int, sizes: list[int]) -> None:
    dealt = [[key for key in keys if key % servers == n] for n in range(servers)]

    async def collect() -> list[TablePiece]:
        return [piece async for piece in merge_pieces([in_pieces(own, sizes) for own in dealt])]

    pieces = asyncio.run(collect())
    assert np.concatenate([piece.keys for piece in pieces]).tolist() == sorted(keys)
    assert np.concatenate([piece.rows for piece in pieces])[:, 0].tolist() == [2.0 * key for key in sorted(keys)]
    assert {piece.total for piece in pieces} == {len(keys)}


@given(
    values=st.lists(st.floats(0, 1e300, allow_subnormal=False), max_size=20),
    cuts=st.lists(st.integers(0, 20), max_size=3),
)
def test_an_exact_sum_does_not_depend_on_how_its_terms_are_partitioned(values: list[float], cuts: list[int]) -> None:
    places = sorted({0, len(values), *(cut % (len(values) + 1) for cut in cuts)})
    parts = [exact_sum_terms(values[a:b]) for a, b in itertools.pairwise(places)]
    assert math.fsum(part for own in parts for part in own) == math.fsum(values)


def test_status_counts_the_rows_of_all_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    job = Job.from_dict(make_job().model_dump() | {"server": {"servers": 2}})

    async def run() -> None:
        servers = Servers(2)
        monkeypatch.setattr("paramserver.server.jobs.followers.RemotePartition", servers.link)
        try:
            await servers.train(job, {"a": at_once}, {})
            total = (await servers.theta())["w.keys"].size
            run = servers.coordinator.controller
            assert run is not None
            servers._jobs[1].send_heartbeat()
            async with asyncio.timeout(30):
                while table_rows(run)["w"] != total:
                    await asyncio.sleep(0)
            assert run.store.tables is not None
            assert run.store.tables.counts["w"] < total
        finally:
            await servers.close()

    asyncio.run(run())
