"""A naive model of one server's part of the ledger's table, to compare the real one with."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from paramserver.snapshots.parameters import Contents
from paramserver.wire.tensors.partitions import partition_of
from tests.simulation.ledger import Shape, key_of


class Row(NamedTuple):
    """One row, which has a single value."""

    value: float = 0.0
    velocity: float = 0.0
    #: The version of its last update; 0 if the table has no limit.
    touched: int = 0


class Rows(NamedTuple):
    """The table at one version."""

    by_key: Mapping[int, Row] = {}
    #: How many rows were evicted so far.
    evicted: int = 0

    @classmethod
    def of(cls, tables: Mapping[str, Contents]) -> Rows:
        """Return the rows of a real store or snapshot."""
        if not tables:
            return cls()
        contents = tables["rows"]
        zeros = np.zeros(contents.keys.size)
        velocities = next(iter(contents.state.values()), zeros)
        columns = contents.rows, velocities, zeros if contents.touched is None else contents.touched
        rows = map(Row, *(column.ravel().tolist() for column in columns))
        by_key = dict(zip(contents.keys.tolist(), rows, strict=True))
        # With a duplicate key, the table is equal to no model.
        return cls(by_key, contents.removed if len(by_key) == contents.keys.size else -1)

    def after(self, shape: Shape, part: int, version: int, named: Sequence[tuple[int, int]], weight: float) -> Rows:
        """Return the rows of a part after an update with the gradients of these (shard, step)."""
        gradients: dict[int, float] = {}
        for shard, step in named:
            if shape.has_rows and shape.has_data(shard, step):
                gradients.setdefault(key_of(shape, shard, max(step - 1, 0)), 0.0)
                gradients[key_of(shape, shard, step)] = -weight
        if not gradients:
            return self
        rows = dict(self.by_key)
        for key, owner in zip(gradients, partition_of(np.array([*gradients]), shape.parts), strict=True):
            if owner == part:
                row = rows.get(key, Row())
                velocity = row.velocity * shape.momentum + gradients[key]
                rows[key] = Row(row.value - velocity, velocity * bool(shape.momentum), version * bool(shape.max_rows))
        if not 0 < shape.max_rows < len(rows):
            return Rows(rows, self.evicted)
        # A full table drops an eighth of its rows. It prefers the oldest, the least changed, and the lowest keys.
        ranked = sorted(rows, key=lambda key: (rows[key].touched, abs(rows[key].value), key), reverse=True)
        kept = ranked[: shape.max_rows - shape.max_rows // 8]
        return Rows({key: rows[key] for key in kept}, self.evicted + len(rows) - len(kept))
