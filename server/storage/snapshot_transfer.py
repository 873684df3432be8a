"""Sends snapshot files in chunks, and checks the snapshots that a peer has sent."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence

import numpy as np

from paramserver.server.partition.embeddings.rows import Contents
from paramserver.server.storage.snapshot import Parameters, Snapshot, parse
from paramserver.system.memory import physical_bytes
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ParamserverError, StateError
from paramserver.wire.job.schema import MAX_STEPS, Job
from paramserver.wire.tensors.embeddings import check_tables
from paramserver.wire.tensors.partitions import partition_layouts

#: Maximum number of bytes in a chunk.
CHUNK_BYTES = 1 << 20

#: Keys of the train section that `SetPolicy` changes.
_SWITCHED = {"mode", "backup_workers", "staleness", "max_delay"}

#: Counters must fit in the signed 64-bit integers of SQLite and shared memory, with room to grow.
_MAX_COUNT = 2**61


def chunks(snapshot: Snapshot, partition: int) -> Iterator[pb.SnapshotChunk]:
    """Yield the snapshot of one server. The last chunk has the checksum."""
    digest, pending = hashlib.sha256(), bytearray()
    # The checksum covers θ, so its own hash is left out.
    for piece in snapshot.pieces(""):
        for start in range(0, piece.nbytes, CHUNK_BYTES):
            values = piece[start : start + CHUNK_BYTES]
            if len(pending) + values.nbytes > CHUNK_BYTES:
                yield pb.SnapshotChunk(partition=partition, payload=bytes(pending))
                pending.clear()
            digest.update(values)
            pending += values
    yield pb.SnapshotChunk(partition=partition, payload=bytes(pending), sha256=digest.digest())


def max_bytes() -> int:
    """Return the limit for snapshots from a peer: half of the memory, since restoring them makes a copy."""
    return physical_bytes() // 2


class SnapshotReceiver:
    """Collects the chunks of the snapshots of `count` servers, which arrive in the order of their partitions."""

    def __init__(self, count: int, first: int = 0) -> None:
        self._partitions = range(first, first + count)
        self._limit = max_bytes()
        self._complete: list[bytearray] = []
        self._data, self._digest = bytearray(), hashlib.sha256()
        #: Number of bytes that have arrived.
        self.nbytes = 0

    def take(self, chunk: pb.SnapshotChunk) -> None:
        """Add a chunk.

        Raises:
            StateError: if it is out of order, completes a damaged snapshot, or exceeds `max_bytes`.
        """
        payload, expected = chunk.payload, self._partitions.start + len(self._complete)
        self.nbytes += len(payload)
        if self.nbytes > self._limit:
            raise StateError(f"the snapshot has more than {self._limit:,} bytes, half of this machine's memory")
        if chunk.partition != expected or expected not in self._partitions:
            raise StateError(f"a chunk of the snapshot of partition {chunk.partition} is out of order")
        self._data += payload
        self._digest.update(payload)
        if chunk.sha256:
            if chunk.sha256 != self._digest.digest():
                raise StateError("the snapshot was damaged in transit: its checksum does not match")
            self._complete.append(self._data)
            self._data, self._digest = bytearray(), hashlib.sha256()

    def snapshots(self) -> list[Snapshot]:
        """Return the snapshots in order, after checking that their contents fit together.

        Raises:
            StateError: if one is missing or invalid.
        """
        if len(self._complete) != len(self._partitions):
            raise StateError(f"the snapshots of {len(self._complete)} of {len(self._partitions)} servers have arrived")
        try:
            parsed = [parse(memoryview(data).toreadonly()) for data in self._complete]
            for partition, snapshot in zip(self._partitions, parsed, strict=True):
                _check(snapshot, partition)
            _check_same_version(parsed)
        except ParamserverError as error:
            raise StateError(f"the snapshot is invalid: {error}") from None
        except Exception as error:
            # Its header is JSON from a peer, so any value can have any type.
            raise StateError(f"the snapshot is invalid: {error!r}") from None
        return parsed


def _require(condition: object, fault: str) -> None:
    if not condition:
        raise StateError(fault)


def _check(snapshot: Snapshot, partition: int) -> None:
    job, state, parameters = snapshot.job, snapshot.engine, snapshot.parameters
    if state is None or parameters is None:
        raise StateError("it has no parameters")
    _require(isinstance(snapshot.job_id, str) and isinstance(snapshot.submitted_by, str), "its names are not text")
    has_secret = job.privacy is not None and not snapshot.erases_secret
    _require(len(snapshot.secret) == (32 if has_secret else 0), "its secret does not fit the job")
    if snapshot.train is not None:
        Job.from_dict(job.model_dump() | {"train": snapshot.train.model_dump()})
        # A follower's policy has the length that the coordinator had when it was set.
        ignored = _SWITCHED | ({"epochs", "steps"} if partition else set())
        is_same = snapshot.train.model_dump(exclude=ignored) == job.train.model_dump(exclude=ignored)
        _require(is_same, "its policy differs from the job in keys that cannot be switched")
    _require(len(state.shards) == job.data.shards, f"it has {len(state.shards)} shards, its job {job.data.shards}")
    _require(1 <= state.total_steps <= MAX_STEPS, f"it has {state.total_steps} steps")
    validation = state.validation
    counts = [state.version, state.samples, validation.step, *state.staleness, *state.staleness.values()]
    counts += [count for shard in state.shards for count in (shard.clock, shard.rows, shard.samples)]
    _require(all(0 <= count < _MAX_COUNT for count in counts), "a counter is out of bounds")
    _check_parameters(parameters, job, partition)
    if partition:
        return
    clocks = [shard.clock for shard in state.shards]
    _require(state.finished_steps == min(clocks) and max(clocks) <= state.total_steps, "its steps do not fit together")
    _require(state.phase != "train" or state.reason or min(clocks) < state.total_steps, "it has no step left")
    _require(0 <= state.elapsed_s < _MAX_COUNT, "its training time is out of bounds")
    _require(snapshot.stats is not None and all(shard.rows for shard in state.shards), "it has no statistics")
    _require(len({column.size for column in (snapshot.history or {}).values()}) == 1, "its history is incomplete")
    _require(not validation.best_version or parameters.best is not None, "its best parameters are missing")


def _check_parameters(parameters: Parameters, job: Job, partition: int) -> None:
    layout, part = parameters.layout, partition_layouts(parameters.layout.whole, job)[partition]
    _require((layout.start, layout.size) == (part.start, part.size), f"it is not that of partition {partition}")
    tables = {name: contents.table for name, contents in parameters.tables.items()}
    check_tables(tables, (tensor.name for tensor in layout.whole.tensors))
    for each in (parameters, parameters.best, parameters.former_best):
        if each is None:
            continue
        _require(each.theta.size == layout.size, f"θ has {each.theta.size} elements, its layout {layout.size}")
        for name, contents in each.tables.items():
            _require(_is_whole(contents, layout.dtype), f"the keys and rows of table {name!r} do not fit together")


def _is_whole(contents: Contents, dtype: np.dtype[np.generic]) -> bool:
    keys, shape = contents.keys, (contents.keys.size, contents.table.dim)
    return (
        keys.dtype == np.int64
        and np.unique(keys).size == keys.size
        and all((array.shape, array.dtype) == (shape, dtype) for array in (contents.rows, *contents.state.values()))
        and (contents.touched is None or contents.touched.shape == keys.shape)
    )


def _check_same_version(snapshots: Sequence[Snapshot]) -> None:
    first, *others = snapshots
    assert first.parameters is not None
    for other in others:
        assert other.parameters is not None
        _require(other.parameters.layout.whole.tensors == first.parameters.layout.whole.tensors, "its layouts differ")
        is_same = other.job_id == first.job_id and belongs_to(other.version, first.version, first.job)
        _require(is_same, f"it mixes versions {first.version} and {other.version}, or different jobs")


def belongs_to(follower_version: int, version: int, job: Job) -> bool:
    """Return whether a follower's version of θ belongs to the coordinator's.

    Followers keep no search state, so they are not told about the search's last version, which restores the best θ.
    """
    return follower_version == version or (job.optimizer.uses_line_search and follower_version == version - 1)
