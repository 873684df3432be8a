"""Recovery from a snapshot and the write-ahead log, whose gradients are applied again in the same order."""

from __future__ import annotations

import logging

from paramserver.server.engine import events as ev
from paramserver.server.job.run import Run
from paramserver.server.parameters.store import Store
from paramserver.server.storage.snapshot import Snapshot
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.server.storage.wal import LoggedEngine
from paramserver.server.storage.wal_format import Record
from paramserver.server.storage.wal_reader import records, segments
from paramserver.wire.errors import StateError

log = logging.getLogger(__name__)


def replayed(
    directory: StateDirectory, snapshot: Snapshot, until: int | None = None
) -> tuple[Snapshot, list[ev.Apply]]:
    """Apply the log's later gradients to a snapshot; return the new snapshot and the updates in order.

    The result is bit-identical to the θ that was acknowledged. For `until`, see `records`.

    Raises:
        StateError: if the log cannot be read.
    """
    if snapshot.engine is None:
        return snapshot, []
    # During the replay, the clock shows the elapsed training time.
    now = snapshot.engine.elapsed_s
    run = Run(snapshot.job_id, snapshot.job, {}, lambda: now, 0)
    updates: list[ev.Apply] = []
    for record, train in records(snapshot.version, segments(directory.path, directory.tag), until):
        if not updates:
            # Restoring copies θ, so skip it if the log is empty.
            run.restore(snapshot)
        now = record.elapsed_s
        run.replay(record, train)
        check_replayed(record, run.store, run.engine)
        updates.append(ev.Apply(record.version, record.step, (record.header,)))
    if not updates:
        return snapshot, []
    log.info("replayed %d gradients of the log, up to version %d", len(updates), run.engine.version)
    return run.snapshot(), updates


def check_replayed(record: Record, store: Store | None, engine: LoggedEngine) -> None:
    """Make sure that a replayed gradient has made the same version as before.

    Raises:
        StateError: if it has not.
    """
    made = None if store is None else store.version
    if made != record.version or engine.version != record.version or engine.phase == "failed":
        raise StateError(
            f"the gradient that made version {record.version} of θ made version {engine.version} when it "
            f"was replayed: {engine.reason or 'it is not the next one'}"
        )
