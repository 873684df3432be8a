"""Reads svmlight (libsvm) text: `label index:value index:value …`, kept sparse.

The pairs are put on lines of their own, and pyarrow parses them as a csv file with two columns. scikit-learn's loader
takes five times as long, which is longer than training on the file.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import csv as arrow_csv

from paramserver.models.loading.error_text import safe_repr
from paramserver.system.cores import usable_cores
from paramserver.tabular.columns.cells import to_numpy, to_plain_array
from paramserver.tabular.columns.column_roles import ColumnChoice
from paramserver.tabular.readers.npy_folder import cached_source
from paramserver.tabular.readers.text.streams import open_decompressed, read_lines
from paramserver.tabular.readers.unsupported import unsupported
from paramserver.tabular.source import Rows, Source
from paramserver.tabular.sparse import HASHED_FEATURES, mapped_csr
from paramserver.wire.errors import DataError

#: Text that is ignored: comments, and the query numbers in files for ranking.
UNUSED = re.compile(rb"#[^\n]*|(?<=[ \t])qid:\d+")
#: Number of bytes that are parsed at once. Between two blocks, the worker can send heartbeats.
BLOCK_BYTES = 1 << 22
#: A third of the parsing holds the interpreter's lock, so more threads cannot help.
_MAX_THREADS = 4
#: Puts every pair on a line of its own.
_SPACES_TO_LINES = bytes.maketrans(b" \t", b"\n\n")


def open_svmlight(path: Path, choice: ColumnChoice) -> Source:
    """Return an svmlight file as a sparse source; `#` starts a comment.

    Indices must be ascending within a row. They count from 1, or from 0 if any row has an index 0. For test data,
    `choice.known` holds the first index of the training data. The number of features is the file's largest index.
    Other files of the same data may have another number, see `sparse.with_features`.

    Raises:
        DataError: with file and line, if a row is malformed; if scipy is missing.
    """
    file = _File(path, choice)
    while True:
        try:
            return cached_source(path, [path], choice, file.blocks, file.source)
        except _TypesTooNarrow:
            # A later row needs wider types, so start again.
            continue


class _TypesTooNarrow(Exception):
    """Earlier rows were read with types that do not suit a later one."""


class _File:
    """An svmlight file. It is read with 32-bit types and indices from 1, until a row needs more."""

    def __init__(self, path: Path, choice: ColumnChoice) -> None:
        self._path = path
        known = "" if choice.known is None else "".join(choice.known.columns[:1])
        #: The first index.
        self._base = int(known) if known in ("0", "1") else 1
        self._must_count_from_1 = known == "1"
        self._index: Any = np.int32
        self._value: Any = np.float32
        #: The largest feature index so far.
        self._last = 0
        #: Whether all labels so far are whole numbers.
        self._is_whole = True

    def blocks(self) -> Iterator[Rows]:
        """Yield the rows of the file."""
        for number, rows in enumerate(_parsed_blocks(self._path)):
            if self._widened(rows) and number:
                raise _TypesTooNarrow
            indices = (rows.x.indices - self._base).astype(self._index, copy=False)
            x = mapped_csr(rows.x.data.astype(self._value), indices, rows.x.indptr, np.iinfo(self._index).max)
            yield Rows(x, rows.y)

    def source(self, rows: Rows) -> Source:
        """Return rows as a source."""
        if self._last < self._base:
            raise DataError(f"{self._path}: no row has a feature; rows such as '1 3:0.5 7:1' are expected")
        x = mapped_csr(rows.x.data, rows.x.indices, rows.x.indptr, self._last - self._base + 1)
        source = Source(str(self._path), x, rows.y, [str(self._base)])
        source.label_type = "integer" if self._is_whole else "float"
        return source

    def _widened(self, rows: Rows) -> bool:
        """Adapt the types and the first index to these rows; return whether any of them changed."""
        before = self._base, self._index, self._value
        if rows.x.indices.min(initial=1) < self._base:
            if self._must_count_from_1:
                raise DataError(
                    f"{self._path}: a row has the index 0, but the indices of the training data count from 1"
                )
            self._base = 0
        self._last = max(self._last, int(rows.x.indices.max(initial=0)))
        if self._last >= np.iinfo(self._index).max:
            self._index = np.int64
        with np.errstate(over="ignore"):
            if (rows.x.data.astype(self._value) != rows.x.data).any():
                self._value = np.float64
        self._is_whole &= bool((rows.y == np.floor(rows.y)).all())
        return before != (self._base, self._index, self._value)


def _parsed_blocks(path: Path) -> Iterator[Rows]:
    """Parse several blocks at once. The other workers of this machine only wait for the cache meanwhile."""
    line = 1
    threads = min(usable_cores(), _MAX_THREADS)
    with open_decompressed(path) as file, ThreadPoolExecutor(threads) as pool:
        blocks = read_lines(file, path, BLOCK_BYTES)
        texts = (UNUSED.sub(b"", block) if b"#" in block or b"q" in block else block for block in blocks)
        jobs = ((text, pool.submit(parse, text)) for text in texts)
        ahead = deque(islice(jobs, threads))
        while ahead:
            ahead.extend(islice(jobs, 1))
            text, job = ahead.popleft()
            if (rows := job.result()) is None:
                raise _first_malformed_row(path, text, line)
            yield rows
            line += text.count(b"\n")


def _first_malformed_row(path: Path, text: bytes, first_line: int) -> DataError:
    line, row = next(each for each in enumerate(text.split(b"\n"), first_line) if parse(each[1]) is None)
    return unsupported(
        f"{path}:{line}",
        f"{safe_repr(row.decode(errors='replace')[:100])} found, but svmlight has a label and then INDEX:VALUE pairs, "
        "with ascending indices, finite numbers and no third field",
    )


def parse(text: bytes) -> Rows | None:
    """Parse whole lines without comments into rows, keeping the indices as written; None if the text is malformed."""
    lines = [*filter(None, map(bytes.strip, text.split(b"\n")))]
    # Labels get the index −1, so that they are pairs too.
    pairs = b"\n-1:".join([b"index:value", *lines]).translate(_SPACES_TO_LINES) + b"\n"
    try:
        table = arrow_csv.read_csv(
            pa.py_buffer(pairs),
            read_options=arrow_csv.ReadOptions(use_threads=False),
            parse_options=arrow_csv.ParseOptions(delimiter=":", quote_char=False),
            convert_options=arrow_csv.ConvertOptions(
                column_types={"index": pa.int64(), "value": pa.float64()}, null_values=[]
            ),
        )
    except pa.ArrowInvalid:
        return None
    indices, numbers = (to_numpy(to_plain_array(column)) for column in table.columns)
    is_pair = indices >= 0
    heads = np.flatnonzero(~is_pair)
    is_unsorted = (is_pair[1:] & (indices[1:] <= indices[:-1])).any()
    if len(heads) != len(lines) or is_unsorted or not np.isfinite(numbers).all():
        return None
    starts = np.append(heads, len(indices)) - np.arange(len(heads) + 1)
    return Rows(mapped_csr(numbers[is_pair], indices[is_pair], starts, HASHED_FEATURES), numbers[heads])
