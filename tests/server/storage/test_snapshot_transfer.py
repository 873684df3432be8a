"""A snapshot from a peer is bounded and checked before anything uses it."""

from __future__ import annotations

import asyncio
import hashlib
import json
import struct
from collections.abc import Callable
from typing import Any

import pytest

from paramserver.server.controller.job_manager import JobManager
from paramserver.server.storage import snapshot_transfer
from paramserver.server.storage.snapshot import Snapshot
from paramserver.server.storage.snapshot_transfer import SnapshotReceiver, chunks
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import RequestError, StateError
from tests.server.controller.test_continuation import beginning, job_of, outcome, trained


@pytest.fixture(scope="module")
def snapshot() -> Snapshot:
    return trained(beginning(job_of("tables", 4)))


def received(*parts: pb.SnapshotChunk) -> Snapshot:
    receiver = SnapshotReceiver(1)
    for chunk in parts:
        receiver.take(chunk)
    return receiver.snapshots()[0]


def test_a_snapshot_arrives_unchanged_in_small_chunks(snapshot: Snapshot, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "CHUNK_BYTES", 1000)
    parts = list(chunks(snapshot, 0))
    assert max(len(part.payload) for part in parts) <= 1000
    assert outcome(received(*parts)) == outcome(snapshot)
    with pytest.raises(StateError, match="checksum"):
        received(*parts[1:])
    with pytest.raises(StateError, match="0 of 1 servers"):
        received(*parts[:-1])
    with pytest.raises(StateError, match="out of order"):
        received(*parts, parts[0])
    monkeypatch.setattr(snapshot_transfer, "max_bytes", lambda: 1500)
    with pytest.raises(StateError, match="more than 1,500 bytes"):
        received(*parts)


def _shorten(entry: dict[str, Any], nbytes: int) -> None:
    entry["data_offsets"][1] -= nbytes


def _first(header: dict[str, Any], prefix: str, suffix: str = "") -> Any:
    return next(entry for name, entry in header.items() if name.startswith(prefix) and name.endswith(suffix))


FAULTS: dict[str, Callable[[dict[str, Any], dict[str, Any]], object]] = {
    "huge layout": lambda record, _: record["layout"][0].__setitem__(1, [2**39]),
    "no such part": lambda record, _: record.update(start=7),
    "tables of another type": lambda record, _: record.update(tables=[]),
    "a shard is missing": lambda record, _: record["engine"]["shards"].pop(),
    "no rows": lambda record, _: record["engine"]["shards"][0].update(rows=0),
    "huge version": lambda record, _: record["engine"].update(version=2**64),
    "steps that were not trained": lambda record, _: record["engine"].update(finished_steps=5),
    "another seed in the policy": lambda record, _: record.update(train={"steps": 4, "seed": 1}),
    "code in the policy": lambda record, _: record.update(train={"steps": 4, "mode": "os:system"}),
    "another problem": lambda record, _: record["job"]["optimizer"].update(learning_rate=9.0),
    "a secret": lambda record, _: record.update(secret="00"),
    "short keys": lambda _, header: _shorten(_first(header, "table/", "/keys"), 8),
    "short history": lambda _, header: _shorten(header["history/loss"], 8),
    "no history": lambda _, header: header.pop("history/loss"),
    "short optimizer state": lambda _, header: _shorten(_first(header, "optimizer/"), 4),
}


@pytest.mark.parametrize("fault", [None, *FAULTS])
def test_an_invalid_snapshot_is_refused_and_starts_no_job(snapshot: Snapshot, fault: str | None) -> None:
    data = b"".join(snapshot.pieces(""))
    (length,) = struct.unpack_from("<Q", data)
    header = json.loads(data[8 : 8 + length])
    record = json.loads(header["__metadata__"]["snapshot"])
    if fault is not None:
        FAULTS[fault](record, header)
    header["__metadata__"]["snapshot"] = json.dumps(record)
    text = json.dumps(header).encode()
    data = struct.pack("<Q", len(text)) + text + data[8 + length :]

    async def is_started() -> bool:
        jobs = JobManager()
        try:
            sent = received(pb.SnapshotChunk(payload=data, sha256=hashlib.sha256(data).digest()))
            return await jobs.queue.resume("j", snapshot.job, steps=sent.finished_steps, sent=[sent])
        except RequestError:
            return jobs.run is not None

    assert asyncio.run(is_started()) == (fault is None)
