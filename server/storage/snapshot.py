"""Copies the parameters of a `Store` for a snapshot, and restores a store from a snapshot."""

from __future__ import annotations

from paramserver.server.partition.embeddings.tablestore import TableStore
from paramserver.server.partition.store import Store
from paramserver.snapshots.parameters import Parameters
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import StateError
from paramserver.wire.job.methods import Methods
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.partitions import partition_layouts


def copy_parameters(store: Store, is_still: bool = False) -> Parameters:
    """Copy the parameters of a store. With `is_still`, no update follows, so the flat vectors are not copied."""
    theta = store.theta
    state = store.optimizer_state
    if not is_still:
        theta = theta.copy()
        state = {name: array.copy() for name, array in state.items()}
    return Parameters(store.layout, theta, state, store.copy_tables(), store.best, store.former_best)


def restore_store(snapshot: Snapshot, job: Job, methods: Methods, partition: int, total_steps: int) -> Store:
    """Return a store with a copy of a snapshot's parameters.

    Raises:
        StateError: if they belong to another server.
    """
    parameters = snapshot.parameters
    assert parameters is not None
    part = partition_layouts(parameters.layout.whole, job)[partition]
    if (parameters.layout.start, parameters.layout.size) != (part.start, part.size):
        raise StateError(
            f"the state directory is that of another server: its part of θ begins at element "
            f"{parameters.layout.start}, that of partition {partition} at {part.start}; start every server "
            "with its own directory"
        )
    tables = None
    if parameters.tables:
        described = {name: contents.table for name, contents in parameters.tables.items()}
        tables = TableStore(job, described, total_steps, partition)
        tables.restore(parameters.tables)
    store = Store(job, methods, parameters.layout, [parameters.theta], total_steps, tables)
    store.restore(snapshot.version, parameters.optimizer_state)
    store.best = None if parameters.best is None else parameters.best.copy()
    store.former_best = None if parameters.former_best is None else parameters.former_best.copy()
    return store
