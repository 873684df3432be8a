"""Copies only the part of θ that a reader has asked for, so that reading a few rows costs little."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from paramserver.server.partition.store import Store
from paramserver.snapshots.parameters import Contents, Frozen
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import RequestError, did_you_mean
from paramserver.wire.limits import MAX_SELECTED_KEYS, MAX_SELECTED_VALUES
from paramserver.wire.tensors.embeddings import Keys, Table, is_ascending, look_up_rows
from paramserver.wire.tensors.partitions import Place, partition_of


def check_selection(selection: pb.Selection, tables: Mapping[str, Table]) -> None:
    """Check a reader's selection from a job with these tables.

    Raises:
        RequestError: if a table is unknown, or the keys are invalid or too many.
    """
    rows = values = 0
    for name, keys in selection.keys.items():
        if name not in tables:
            hint = did_you_mean(name, tables) or "."
            raise RequestError(f"the job has no table {name!r:.80}{hint} Its tables: {', '.join(tables) or 'none'}")
        if len(keys) % 8 or not is_ascending(np.frombuffer(keys, "<i8")):
            raise RequestError(f"the keys of table {name!r} must be int64 and strictly ascending")
        rows += len(keys) // 8
        values += len(keys) // 8 * tables[name].dim
    if rows > MAX_SELECTED_KEYS or values > MAX_SELECTED_VALUES:
        raise RequestError(
            f"{rows:,} rows with {values:,} values are too many for one read; the limits are {MAX_SELECTED_KEYS:,} and "
            f"{MAX_SELECTED_VALUES:,}. Read them in parts, or read all of θ"
        )


def select_current(store: Store, selection: pb.Selection) -> Frozen:
    """Return a copy of this server's share of a selection."""
    tables = {}
    if store.tables is not None:
        for number, (name, table) in enumerate(store.tables.tables.items()):
            keys = _keys_on(store.tables.place, selection, name)
            tables[name] = Contents(table, keys, store.tables.rows_of(number, keys), {}, None)
    theta = store.copy_theta() if selection.dense else np.empty(0, store.layout.dtype)
    return Frozen(store.version, theta, tables)


def select_saved(saved: Frozen, place: Place, seed: int, selection: pb.Selection) -> Frozen:
    """Return the share of a selection that is in the snapshot of one server."""
    tables = {}
    for name, contents in saved.tables.items():
        keys = _keys_on(place, selection, name)
        rows = look_up_rows(seed, name, contents.table, contents.stored_rows(keys), keys)
        tables[name] = Contents(contents.table, keys, rows, {}, None)
    return Frozen(saved.version, saved.theta if selection.dense else saved.theta[:0], tables)


def _keys_on(place: Place, selection: pb.Selection, table: str) -> Keys:
    keys = np.frombuffer(selection.keys.get(table, b""), "<i8").astype(np.int64)
    return keys[np.flatnonzero(partition_of(keys, place.partitions) == place.partition)]
