"""Copies the parameters of a `Store` for a snapshot, and restores a store from a snapshot."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TypeVar

from paramserver.server.partition.embeddings.memory import check_room
from paramserver.server.partition.embeddings.tablestore import TableStore
from paramserver.server.partition.store import Store
from paramserver.snapshots.parameters import Contents, Frozen, Parameters
from paramserver.snapshots.snapshot import Snapshot
from paramserver.system.mapped_files import is_large, is_mapped
from paramserver.wire.errors import StateError
from paramserver.wire.job.methods import Methods
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.partitions import partition_layouts

T = TypeVar("T")


def start_snapshot(brief: Snapshot, store: Store | None, is_final: bool, on_disk: bool) -> asyncio.Future[Snapshot]:
    """Begin to copy a snapshot whose parameters are views of a store. No update may happen until that is done.

    With `is_final`, no update follows, so nothing is copied. For `on_disk`, see `Store.copy_tables`.
    """
    if store is None or brief.parameters is None or is_final:
        return call_now(lambda: brief)
    # Drop the views, because a table cannot grow in place while they exist.
    rest = replace(brief, parameters=None)
    return _start_copy(store, lambda: replace(rest, parameters=copy_parameters(store, on_disk=on_disk)))


def start_frozen(store: Store, best: bool, is_final: bool) -> asyncio.Future[Frozen]:
    """Begin `Store.frozen`. No update may happen until it is done."""
    freeze = partial(store.frozen, best, is_final)
    return call_now(freeze) if best or is_final else _start_copy(store, freeze)


def _start_copy(store: Store, copy: Callable[[], T]) -> asyncio.Future[T]:
    """Copy a large store in a thread, so that the server still answers pings and health checks."""
    if is_large(store.theta.nbytes + (0 if store.tables is None else store.tables.nbytes)):
        return asyncio.get_running_loop().run_in_executor(None, copy)
    return call_now(copy)


def call_now(function: Callable[[], T]) -> asyncio.Future[T]:
    """Call a function, and return its result or its error as a future that is done."""
    done: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    try:
        done.set_result(function())
    except Exception as error:
        done.set_exception(error)
    return done


def copy_parameters(store: Store, is_still: bool = False, on_disk: bool = False) -> Parameters:
    """Copy the parameters of a store; for `on_disk` see `Store.copy_tables`.

    With `is_still`, no update follows, so nothing is copied.
    """
    theta = store.theta
    state = store.optimizer_state
    tables = store.table_views() if is_still else store.copy_tables(on_disk)
    if not is_still:
        theta = theta.copy()
        state = {name: array.copy() for name, array in state.items()}
    return Parameters(store.layout, theta, state, tables, store.best, store.former_best, store.updater.earlier_updates)


def check_partition(snapshot: Snapshot, job: Job, partition: int) -> None:
    """Check that a snapshot with parameters belongs to this partition; raise `StateError` if it does not."""
    parameters = snapshot.parameters
    assert parameters is not None
    part = partition_layouts(parameters.layout.whole, job)[partition]
    if (parameters.layout.start, parameters.layout.size) != (part.start, part.size):
        raise StateError(
            f"the state directory is that of another server: its part of θ begins at element "
            f"{parameters.layout.start}, that of partition {partition} at {part.start}; start every server "
            "with its own directory"
        )


def restore_store(snapshot: Snapshot, job: Job, methods: Methods, partition: int, total_steps: int) -> Store:
    """Return a store with a copy of a snapshot's parameters.

    Raises:
        StateError: if they belong to another server.
        JobError: if its tables do not fit in memory.
    """
    parameters = snapshot.parameters
    assert parameters is not None
    check_partition(snapshot, job, partition)
    tables = None
    if parameters.tables:
        check_room(parameters.tables)
        described = {name: contents.table for name, contents in parameters.tables.items()}
        tables = TableStore(job, described, total_steps, partition)
        tables.restore(parameters.tables)
    store = Store(job, methods, parameters.layout, [parameters.theta], total_steps, tables)
    store.restore(snapshot.version, parameters.optimizer_state)
    store.updater.earlier_updates = parameters.earlier_updates
    store.best = _detached(parameters.best)
    store.former_best = _detached(parameters.former_best)
    return store


def _detached(best: Frozen | None) -> Frozen | None:
    """Return a best θ that does not keep the bytes of a whole snapshot in memory. Views of a file stay on disk."""
    if best is None:
        return None

    def detach(values: Array) -> Array:
        return values if is_mapped(values) else values.copy()

    tables = {
        name: Contents.from_columns(contents.table, {key: detach(each) for key, each in contents.columns.items()})
        for name, contents in best.tables.items()
    }
    return Frozen(best.version, detach(best.theta), tables)
