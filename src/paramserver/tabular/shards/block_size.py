"""Divides rows into blocks that a model can score or predict in bounded memory."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from paramserver.models.embeddings import declared_tables
from paramserver.models.framework_model import reads_examples
from paramserver.models.model import Model
from paramserver.tabular.encoding import Encoding
from paramserver.tabular.models.mlp import Mlp
from paramserver.tabular.source import Source

#: Maximum number of values in a block: its encoded features, embedding rows, hidden units and outputs.
BLOCK_VALUES = 1 << 21
#: Maximum number of rows in a block. This also bounds the memory of a custom model, whose layers are unknown.
BLOCK_ROWS = 1 << 14


def row_blocks(
    source: Source, encoding: Encoding, model: Model, rows: NDArray[np.int64] | None = None
) -> Iterator[NDArray[np.int64]]:
    """Yield `rows` of a source, by default all, in order and in blocks of at least one row."""
    x = source.unchecked.x
    is_dense = isinstance(x, np.ndarray)
    tables = {} if reads_examples(model) else declared_tables(model)
    values_per_cell = sum(table.dim for table in tables.values())
    values_per_row = max(1, encoding.stats.classes)
    if isinstance(model, Mlp):
        values_per_row += sum(model.hidden)
    if is_dense:
        values_per_row += encoding.width + source.features * values_per_cell
    elif not encoding.stats.sparse:
        # The encoding may make the rows as dense as the training data.
        values_per_row += encoding.width
    most_rows = min(BLOCK_ROWS, max(1, BLOCK_VALUES // values_per_row))
    count = source.rows if rows is None else len(rows)
    start = 0
    while start < count:
        stop = min(start + most_rows, count)
        block = np.arange(start, stop) if rows is None else rows[start:stop]
        if not is_dense:
            cells = (x.indptr[block + 1] - x.indptr[block]).astype(np.int64)
            values = np.cumsum(values_per_row + cells * (1 + values_per_cell))
            block = block[: max(1, np.count_nonzero(values <= BLOCK_VALUES))]
        yield block
        start += len(block)
