"""A naive model of one server's part of the ledger's table, to compare the real one with."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from paramserver.server.partition.embeddings.row_store import RowStore
from paramserver.server.partition.embeddings.tablestore import TableStore
from paramserver.snapshots.parameters import STATE_PREFIX, Contents, TableVersion
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.partitions import partition_of
from tests.simulation.ledger import Shape, key_of


class Row(NamedTuple):
    """One row, which has a single value."""

    value: float = 0.0
    velocity: float = 0.0
    #: The step of its last update; 0 if the table has no limit.
    touched: int = 0


class Update(NamedTuple):
    """The (shard, step) of an update's gradients, and their weight."""

    named: Sequence[tuple[int, int]]
    weight: float


class Rows(NamedTuple):
    """The table at one version."""

    by_key: Mapping[int, Row] = {}
    #: How many rows were evicted so far.
    evicted: int = 0

    @classmethod
    def of(cls, tables: Mapping[str, TableVersion]) -> Rows:
        """Return the rows of a snapshot."""
        if not tables:
            return cls()
        table = tables["rows"]
        if isinstance(table, Contents):
            # Reading it in blocks would pause the thread that is being checked.
            return cls.of_blocks([table.columns], table.removed)
        return cls.of_blocks([block.columns for block in table.sorted_blocks()], table.removed)

    @classmethod
    def of_store(cls, tables: TableStore | None) -> Rows:
        """Return the rows of a real store. This makes no view, and does not load a restored table."""
        if tables is None:
            return cls()
        (table,) = tables._rows
        return cls.in_memory(table._store) if table.source is None else cls.of({"rows": table.source})

    @classmethod
    def in_memory(cls, store: RowStore) -> Rows:
        """Return the current rows of a table."""
        columns = {name: column.values[: store.count] for name, column in store.columns.items()}
        return cls.of_blocks([columns], store.removed)

    @classmethod
    def of_blocks(cls, blocks: Iterable[Mapping[str, Array]], evicted: int = 0) -> Rows:
        """Return the rows in blocks of columns, which have the names of `Contents.columns`."""
        pairs: list[tuple[int, Row]] = []
        for block in blocks:
            zeros = np.zeros(block["keys"].size)
            velocities = next((block[name] for name in block if name.startswith(STATE_PREFIX)), zeros)
            columns = block["rows"], velocities, block.get("touched", zeros)
            rows = map(Row, *(column.ravel().tolist() for column in columns))
            pairs += zip(block["keys"].tolist(), rows, strict=True)
        by_key = dict(pairs)
        # With a duplicate key, the table is equal to no model.
        return cls(by_key, evicted if len(by_key) == len(pairs) else -1)

    @property
    def is_ascending(self) -> bool:
        """Whether the real rows were sorted by key, and had no key twice."""
        return self.evicted >= 0 and [*self.by_key] == sorted(self.by_key)

    def without_state(self) -> dict[int, Row]:
        """Return the rows as a reader of θ gets them."""
        return {key: row._replace(velocity=0.0) for key, row in self.by_key.items()}

    def after(self, shape: Shape, part: int, first_version: int, updates: Sequence[Update]) -> Rows:
        """Return the rows of a part after the updates of a round so far, of which the first made `first_version`."""
        is_complete = len(updates) == shape.round_size
        gradients: dict[int, float] = {}
        touched = math.ceil(first_version / shape.updates_per_step)
        for named, weight in updates:
            for shard, step in named:
                if shape.has_rows and shape.has_data(shard, step):
                    previous, key = key_of(shape, shard, max(step - 1, 0)), key_of(shape, shard, step)
                    gradients.setdefault(previous, 0.0)
                    gradients[key] = -weight
        if not gradients:
            return self
        rows = dict(self.by_key)
        for key, owner in zip(gradients, partition_of(np.array([*gradients]), shape.parts), strict=True):
            if owner == part:
                row = rows.get(key, Row())
                velocity = row.velocity * shape.momentum + gradients[key]
                kept = velocity * bool(shape.momentum) if is_complete else row.velocity
                rows[key] = Row(row.value - velocity, kept, touched * bool(shape.max_rows))
        if not (is_complete and 0 < shape.max_rows < len(rows)):
            return Rows(rows, self.evicted)
        # A full table drops an eighth of its rows. It prefers the oldest, the least changed, and the lowest keys.
        ranked = sorted(rows, key=lambda key: (rows[key].touched, abs(rows[key].value), key), reverse=True)
        kept = ranked[: shape.max_rows - shape.max_rows // 8]
        return Rows({key: rows[key] for key in kept}, self.evicted + len(rows) - len(kept))
