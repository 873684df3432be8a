"""An embedding table with random updates, and a dictionary with the rows that it should have."""

from __future__ import annotations

import numpy as np

from paramserver.server.partition.embeddings.rows import EmbeddingTable
from paramserver.server.partition.optimizers import StepInfo, make_optimizer
from paramserver.snapshots.parameters import TableVersion
from paramserver.wire.job.optimizer_section import OptimizerSection
from paramserver.wire.tensors.embeddings import Keys, Table
from tests.support.storage.tables import contents_of

Rows = dict[int, list[float]]


def rows_in(table: TableVersion) -> Rows:
    contents = contents_of(table)
    assert contents.count == table.count
    return dict(zip(contents.keys.tolist(), contents.rows.tolist(), strict=True))


class ModelledTable:
    """The dictionary follows the table without a view, so views can be compared with it."""

    def __init__(self, seed: int = 0) -> None:
        optimizer = make_optimizer(OptimizerSection(name="adam"), False)
        self.table = EmbeddingTable("t", Table(3), 0, np.dtype("<f4"), optimizer)
        self.rows: Rows = {}
        self.rng = np.random.default_rng(seed)
        self.version = 0
        self.key_range = 400

    def random_keys(self, count: int = 50) -> Keys:
        return np.unique(self.rng.integers(-self.key_range, self.key_range, count))

    def update(self, count: int = 50) -> None:
        self.version += 1
        keys = self.random_keys(count)
        self.table.update(keys, self.rng.standard_normal((keys.size, 3), np.float32), StepInfo(self.version, 0.1))
        self.rows.update(zip(keys.tolist(), self.table.read(keys).tolist(), strict=True))
        known = np.array([*self.rows])
        for key in known[self.table._store.find(known)[0] < 0].tolist():
            del self.rows[key]
