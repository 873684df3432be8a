"""A snapshot from a peer is bounded and checked before anything uses it."""

from __future__ import annotations

import asyncio
import hashlib
import json
import struct
import tracemalloc
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.storage import snapshot_transfer
from paramserver.server.storage.snapshot_transfer import SnapshotReceiver
from paramserver.snapshots.snapshot import Snapshot
from paramserver.snapshots.transfer import chunks
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import RequestError, StateError
from paramserver.wire.tensors.tensor_file import header_text
from tests.support.storage.continuation import beginning, job_of, outcome, trained
from tests.support.storage.snapshot_chunks import as_chunk, taken_apart


@pytest.fixture(scope="module")
def snapshot() -> Snapshot:
    return trained(beginning(job_of("tables", 4)))


def received(*parts: pb.SnapshotChunk) -> Snapshot:
    receiver = SnapshotReceiver(1)
    for chunk in parts:
        receiver.add(chunk)
    return receiver.finish()[0]


def test_a_snapshot_arrives_unchanged_in_small_chunks(snapshot: Snapshot, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paramserver.snapshots.transfer.CHUNK_BYTES", 1000)
    parts = list(chunks(snapshot, 0))
    assert max(len(part.payload) for part in parts) <= 1000
    assert outcome(received(*parts)) == outcome(snapshot)
    with pytest.raises(StateError, match="checksum"):
        received(*parts[1:])
    with pytest.raises(StateError, match="0 of 1 servers"):
        received(*parts[:-1])
    with pytest.raises(StateError, match="out of order"):
        received(*parts, parts[0])
    monkeypatch.setattr(snapshot_transfer, "max_bytes", lambda: 3)
    with pytest.raises(StateError, match="dense parameters have more than 3 bytes"):
        received(*parts)


FAULTS: dict[str, Callable[[dict[str, Any], dict[str, Any]], object]] = {
    "huge layout": lambda record, _: record["layout"][0].__setitem__(1, [2**39]),
    "no such part": lambda record, _: record.update(start=7),
    "tables of another type": lambda record, _: record.update(tables=[]),
    "a shard is missing": lambda record, _: record["engine"]["shards"].pop(),
    "no rows": lambda record, _: record["engine"]["shards"][0].update(rows=0),
    "huge version": lambda record, _: record["engine"].update(version=2**64),
    "steps that were not trained": lambda record, _: record["engine"].update(finished_steps=5),
    "another seed in the policy": lambda record, _: record.update(changes={"seed": 1}),
    "code in the policy": lambda record, _: record.update(changes={"mode": "os:system"}),
    "another problem": lambda record, _: record["job"]["optimizer"].update(learning_rate=9.0),
    "a secret": lambda record, _: record.update(secret="00"),
    "huge best version": lambda record, _: record["engine"]["validation"].update(best_version=2**64),
    "huge counter as text": lambda record, _: record["engine"].update(flat_losses=str(2**64)),
    "huge statistics": lambda record, _: record["stats"].update(features=str(2**63)),
    "long reason": lambda record, _: record["engine"].update(reason="x" * 10**5),
    "unknown array": lambda _, arrays: arrays.update(other=np.ones(1)),
    "unknown column": lambda _, arrays: arrays.update({"history/other": arrays["history/loss"]}),
    "unknown optimizer state": lambda _, arrays: arrays.update({"optimizer/other": np.ones(1)}),
    "huge history": lambda _, arrays: arrays["history/samples"].fill(2**63),
    "unordered history": lambda _, arrays: arrays["history/step"].fill(1),
}


@pytest.mark.parametrize("fault", [None, *FAULTS])
def test_an_invalid_snapshot_is_refused_and_starts_no_job(snapshot: Snapshot, fault: str | None) -> None:
    record, arrays = taken_apart(snapshot)
    if fault is not None:
        FAULTS[fault](record, arrays)

    async def is_started() -> bool:
        jobs = JobManager()
        try:
            sent = received(as_chunk(record, arrays))
            return await jobs.queue.resume("j", snapshot.job, steps=sent.finished_steps, uploaded_snapshots=[sent])
        except RequestError:
            return jobs.controller is not None

    assert asyncio.run(is_started()) == (fault is None)


def test_every_array_must_be_there_with_its_shape_and_type(snapshot: Snapshot) -> None:
    record, arrays = taken_apart(snapshot)
    for name, array in arrays.items():
        others = {key: each for key, each in arrays.items() if key != name}
        retyped = np.ones(array.shape, np.float32 if array.itemsize == 8 else np.float64)
        for changed in ({}, {name: array.ravel()[1:]}, {name: array[None]}, {name: retyped}):
            with pytest.raises(StateError, match="invalid"):
                received(as_chunk(record, others | changed))


def test_arrays_cannot_share_their_bytes(snapshot: Snapshot) -> None:
    data = b"".join(snapshot.pieces(""))
    header = json.loads(before := header_text(data))
    text = json.dumps(header | {"history/version": header["history/step"]}).encode()
    data = struct.pack("<Q", len(text)) + text + data[8 + len(before) :]
    with pytest.raises(StateError, match="not a snapshot"):
        received(pb.SnapshotChunk(payload=data, sha256=hashlib.sha256(data).digest()))


@pytest.mark.long
def test_a_header_that_is_costly_to_parse_is_refused_cheaply(snapshot: Snapshot) -> None:
    record, arrays = taken_apart(snapshot)
    for costly, why in (
        ("[" * 500_000, "RecursionError"),
        (" " * (33 << 20), "bytes in its header"),
        (record | {"other": [[]] * 10**6}, "values in its header"),
        (record | {"validations": [{}] * 10**5}, "100,000 validations"),
        (record | {"engine": record["engine"] | {"shards": [{}] * 10**5}}, "Field required"),
        (record | {"job": record["job"] | {"server": {"servers": 1024}}}, "for 1024 servers"),
        (record | {"changes": dict.fromkeys(map(str, range(50_000)), 0)}, "cannot change while a job runs"),
    ):
        chunk = as_chunk(costly, arrays)
        tracemalloc.start()
        try:
            with pytest.raises(StateError, match=why):
                received(chunk)
            assert tracemalloc.get_traced_memory()[1] < 30 * chunk.ByteSize(), why
        finally:
            tracemalloc.stop()
