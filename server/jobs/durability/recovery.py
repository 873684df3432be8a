"""Recovery: the newest version that all servers can restore, from their snapshots and write-ahead logs."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace

from paramserver.server.controller.controller import Controller
from paramserver.server.engine import events as ev
from paramserver.server.engine.health.result_warnings import FELL_BACK
from paramserver.server.partition.store import Store
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.server.storage.wal import LoggedEngine
from paramserver.server.storage.wal_format import Record
from paramserver.server.storage.wal_reader import records, segments
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import JobError, StateError
from paramserver.wire.job.methods import Loader
from paramserver.wire.job.schema import Changed
from paramserver.wire.job.states import Phase

log = logging.getLogger(__name__)


def newest_common_version(ranges_by_server: Sequence[Sequence[tuple[int, int]]]) -> int | None:
    """Return the newest version that every server can restore; None if there is none.

    `ranges_by_server` lists, for each server, the ranges of versions that it can restore from its snapshots and logs.
    """
    ends = {end for ranges in ranges_by_server for pair in ranges for end in pair}
    for version in sorted(ends, reverse=True):
        if all(any(first <= version <= last for first, last in ranges) for ranges in ranges_by_server):
            return version
    return None


def read_version(directory: StateDirectory, version: int, load: Loader) -> Snapshot:
    """Read this server's state at a version, from a snapshot and the write-ahead log.

    Raises:
        StateError: if they do not lead to this version.
    """
    if (snapshot := directory.restorable.newest(version)) is not None:
        snapshot = replay_log(directory, snapshot, load, version)
    if snapshot is None or snapshot.version != version:
        raise StateError(f"version {version} of the job can no longer be read from {directory.path}")
    return snapshot


def replay_log(directory: StateDirectory, snapshot: Snapshot, load: Loader, until: int | None = None) -> Snapshot:
    """Apply the log's later gradients to a snapshot, and return the new snapshot.

    The result is bit-identical to the θ that was acknowledged. If the job had saved a later version, the result has a
    warning. For `until`, see `records`.

    Raises:
        StateError: if the log cannot be read.
    """
    return note_fallback(_replayed(directory, snapshot, load, until), directory.snapshots.saved_version)


def note_fallback(snapshot: Snapshot, saved_version: int) -> Snapshot:
    """Return the snapshot with a warning for all its readers if it is older than `saved_version`."""
    state = snapshot.engine
    if state is None or state.version >= saved_version or "fallback" in state.warnings:
        return snapshot
    text = (
        f"{FELL_BACK} because a newer one was damaged. It lost the updates that it had saved after version "
        f"{state.version}. The servers' logs name the damaged file"
    )
    log.warning("job %s: %s", snapshot.job_id, text)
    return replace(snapshot, engine=state.model_copy(update={"warnings": {**state.warnings, "fallback": text}}))


def _replayed(directory: StateDirectory, snapshot: Snapshot, load: Loader, until: int | None) -> Snapshot:
    if snapshot.engine is None:
        return snapshot
    # During the replay, the clock shows the elapsed training time.
    now = snapshot.engine.elapsed_s
    controller: Controller | None = None
    for record, changes in records(snapshot.version, segments(directory.path, directory.snapshots.tag), until):
        # Restoring copies θ, so skip it if the log is empty.
        controller = controller or Controller(snapshot, {}, lambda: now, 0, load)  # noqa: B023 (the clock follows `now`)
        now = record.elapsed_s
        replay_record(controller, record, changes)
        check_replayed(record, controller.store, controller.engine)
    if controller is None:
        return snapshot
    log.info("replayed the log from version %d to %d", snapshot.version, controller.engine.version)
    return controller.snapshot(is_brief=True)


def replay_record(controller: Controller, record: Record, changes: Changed) -> None:
    """Apply a gradient from the write-ahead log again, with the `changes` to the job at the time it was logged.

    The controller must have no remotes: each server replays its own log.

    Raises:
        StateError: if the gradient does not belong to this job, or `set` cannot make these changes.
    """
    if changes != controller.changes:
        try:
            job = controller.submitted.with_changes(changes)
        except JobError as error:
            raise StateError(f"the log has invalid settings at version {record.version}: {error}") from None
        controller.feed(ev.SettingsChanged(job, changes))
    controller.partition.hold_logged(record.header.shard, record.values)
    controller.replayed = record
    controller.feed(ev.Replayed(record.header))
    controller.replayed = None


def check_replayed(record: Record, store: Store | None, engine: LoggedEngine) -> None:
    """Make sure that a replayed gradient produced the version recorded in the log.

    Raises:
        StateError: if it has not.
    """
    store_version = None if store is None else store.version
    if store_version != record.version or engine.version != record.version or engine.phase is Phase.FAILED:
        raise StateError(
            f"the gradient that made version {record.version} of θ made version {engine.version} when it "
            f"was replayed: {engine.reason or 'it is not the next one'}"
        )
