"""Converts the state of a shard to its record in a snapshot, and back."""

from __future__ import annotations

from paramserver.server.engine.leases import ShardState
from paramserver.snapshots.engine_state import ShardRecord


def record_of_shard(shard: ShardState, clock: int) -> ShardRecord:
    """Return the part of a shard's state that is saved."""
    fields = {name: getattr(shard, name) for name in ShardRecord.model_fields if name != "clock"}
    return ShardRecord(clock=clock, **fields)


def restored_shard(record: ShardRecord, now: float) -> ShardState:
    """Rebuild an unleased `ShardState` from its saved record."""
    return ShardState(**record.model_dump(exclude={"clock"}), since=now)
