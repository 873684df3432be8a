"""The validation or test data of a table, as workers read it; see `HeldOutSource`."""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass, field
from functools import cached_property, partial

import numpy as np

from paramserver.models.batches import Batch
from paramserver.models.loading import session_objects
from paramserver.models.model import Model
from paramserver.tabular.category_weights import parameters_to_predict
from paramserver.tabular.encoding import Encoding
from paramserver.tabular.readers.formats import DataReader
from paramserver.tabular.shards.scoring import ScoringReader
from paramserver.tabular.shards.shard import MappedFile, mapped_file
from paramserver.tabular.source import SharedSource
from paramserver.wire.job.schema import HeldOut, Job
from paramserver.wire.tensors.layout import Array
from paramserver.worker.data.batch_order import split_rows
from paramserver.worker.data.held_out import BlockReader, rows_of_part

#: An array with at least this many values is large. Its size in bytes would depend on how it reached the worker.
LARGE_VALUES = 1 << 24


@dataclass
class HeldOutTable:
    """The data that `key` names. If that is a share of a site's rows, `reader` reads the training data."""

    job: Job
    key: HeldOut
    reader: DataReader
    encoding: Encoding
    model: Model
    #: The notes on each part that was read to its end, by name. Later passes do not log them again.
    _notes: dict[str, tuple[str, ...]] = field(default_factory=dict)

    @cached_property
    def is_large(self) -> bool:
        """Whether the files are large, or there are at least `LARGE_VALUES` values."""
        if self.reader.is_large_table:
            return True
        x = self.reader.open_all().unchecked.x
        values: int = x.size if isinstance(x, np.ndarray) else x.nnz
        return values >= LARGE_VALUES

    def parameters_to_score(self, theta: dict[str, Array]) -> dict[str, Array]:
        """Return θ so that it predicts unseen categories as the saved model will."""
        return parameters_to_predict(self.job, self.encoding, theta)

    def open_part(self, part: int, parts: int) -> BlockReader:
        """Read only the pieces that a part needs."""
        data = self.job.data
        name = data.file_of(self.key).removeprefix(session_objects.PREFIX) or f"the {self.key} rows of {data.source}"
        if parts > 1:
            name = f"{name.rstrip('/')} (part {part + 1} of {parts})"
        shared = self.reader.open_part(part, parts)
        return partial(self._blocks, name, shared, mapped_file(shared.source.unchecked.x), may_be_empty=parts > 1)

    def _blocks(
        self, name: str, shared: SharedSource, file: MappedFile | None, may_be_empty: bool
    ) -> Generator[Batch, None, tuple[str, ...]]:
        job = self.job
        source = shared.source
        rows = None
        if job.data.share_of(self.key):
            rows = split_rows(job.data, job.train.seed, source.rows)[self.key]
        elif shared.sharers > 1:
            rows = rows_of_part(source.rows, shared.position, shared.sharers)
        if file is not None:
            file.check()
        reader = ScoringReader(job, name, self.encoding, self.model, self.key)
        yield from reader.blocks(source, rows)
        if name not in self._notes:
            self._notes[name] = reader.finish(may_be_empty)
        reader.check_classes()
        return self._notes[name]
