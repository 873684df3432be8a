"""Reads svmlight (libsvm) text: `label index:value index:value …`, kept sparse.

The pairs are put on lines of their own, and pyarrow parses them as a csv file with two columns. scikit-learn's loader
takes five times as long, which is longer than training on the file.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from itertools import islice
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import csv as arrow_csv

from paramserver.models.files.data_file import DataFile
from paramserver.models.loading.error_text import safe_repr
from paramserver.system.cores import usable_cores
from paramserver.tabular.columns.cells import to_numpy, to_plain_array
from paramserver.tabular.readers.tables.arrow_threads import tracked
from paramserver.tabular.readers.tables.file_table import FileTable, ParseAgain
from paramserver.tabular.readers.tables.pieces import Piece
from paramserver.tabular.readers.tables.streams import open_content
from paramserver.tabular.readers.unsupported import unsupported
from paramserver.tabular.source import Rows, Source, row_locator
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


class SvmlightTable(FileTable):
    """A sparse table in svmlight files; `#` starts a comment. Folders such as `day=1` add no features.

    Indices must be ascending within a row. They count from 1, or from 0 if any row has an index 0. The number of
    features is the largest index. Both may differ between shards, until the server has combined their statistics. For
    test data, `choice.known` holds the first index of the training data.
    """

    @property
    def _known_base(self) -> int | None:
        """The first index of the training data, if that was svmlight too."""
        known = "" if self.choice.known is None else "".join(self.choice.known.columns[:1])
        return int(known) if known in ("0", "1") else None

    @cached_property
    def _base(self) -> int:
        """The first index. Unless it is known, this may read all files."""
        if self._known_base is not None:
            return self._known_base
        blocks = (rows for file in self.files for rows, _ in _parsed_blocks(file))
        return 0 if any(rows.x.indices.min(initial=1) == 0 for rows in blocks) else 1

    def _parser(self, pieces: Sequence[Piece], is_everything: bool) -> _SvmlightParser:
        may_infer = is_everything or self.choice.known is None
        return _SvmlightParser([piece.file for piece in pieces], self._known_base if may_infer else self._base)

    def _stream_file(self, file: DataFile) -> Iterator[Source]:
        parser = _SvmlightParser([file], self._base)
        for rows, _ in _parsed_blocks(file):
            parser.widen(file, rows)
            yield parser.source(parser.converted(rows))


class _SvmlightParser:
    """The `Parser` for svmlight. It uses 32-bit types and indices from `base` or 1, until a row needs more."""

    def __init__(self, files: Sequence[DataFile], base: int | None) -> None:
        self._files = files
        self.settings: object = base
        self.empty_files: list[DataFile] = []
        #: The first index.
        self._base = 1 if base is None else base
        self._must_count_from_1 = base == 1
        self._index: Any = np.int32
        self._value: Any = np.float32
        #: The largest feature index so far.
        self._last = 0
        #: Whether all labels so far are whole numbers.
        self._is_whole = True

    def blocks(self, report: Callable[[int], None]) -> Iterator[Rows]:
        self.empty_files = []
        row_count = 0
        done_bytes = 0
        for file in self._files:
            first_row = row_count
            for rows, share_read in _parsed_blocks(file):
                if self.widen(file, rows) and row_count:
                    raise ParseAgain
                row_count += len(rows.y)
                report(done_bytes + int(share_read * file.size))
                yield self.converted(rows)
            done_bytes += file.size
            if row_count == first_row:
                self.empty_files.append(file)
        if not row_count or self._last < self._base:
            raise DataError(f"{self._files[0]}: no row has a feature; rows such as '1 3:0.5 7:1' are expected")

    def converted(self, rows: Rows) -> Rows:
        """Return parsed rows in the present types, with indices from 0."""
        indices = (rows.x.indices - self._base).astype(self._index, copy=False)
        x = mapped_csr(rows.x.data.astype(self._value), indices, rows.x.indptr, np.iinfo(self._index).max)
        return Rows(x, rows.y)

    def source(self, rows: Rows) -> Source:
        x = mapped_csr(rows.x.data, rows.x.indices, rows.x.indptr, max(1, self._last - self._base + 1))
        source = Source(str(self._files[0]), x, rows.y, [str(self._base)])
        source.label_type = "integer" if self._is_whole else "float"
        return source

    def place(self, row: int) -> str:
        for file in self._files:
            count = sum(len(rows.y) for rows, _ in _parsed_blocks(file))
            if row < count:
                break
            row -= count
        return row_locator(str(file))(row)

    def widen(self, file: DataFile, rows: Rows) -> bool:
        """Adapt the types and the first index to these rows; return whether any of them changed."""
        before = self._base, self._index, self._value
        if rows.x.indices.min(initial=1) < self._base:
            if self._must_count_from_1:
                raise DataError(f"{file}: a row has the index 0, but the indices of the training data count from 1")
            self._base = 0
        self._last = max(self._last, int(rows.x.indices.max(initial=0)))
        if self._last >= np.iinfo(self._index).max:
            self._index = np.int64
        with np.errstate(over="ignore"):
            if (rows.x.data.astype(self._value) != rows.x.data).any():
                self._value = np.float64
        self._is_whole &= bool((rows.y == np.floor(rows.y)).all())
        return before != (self._base, self._index, self._value)


def _parsed_blocks(file: DataFile) -> Iterator[tuple[Rows, float]]:
    """Yield blocks of rows, each with the share of the file that has been read. Several are parsed at once."""
    line = 1
    threads = min(usable_cores(), _MAX_THREADS)
    with open_content(file) as content, ThreadPoolExecutor(threads) as pool:
        blocks = content.line_blocks(BLOCK_BYTES)
        texts = (UNUSED.sub(b"", block) if b"#" in block or b"q" in block else block for block in blocks)
        jobs = ((text, pool.submit(parse, text)) for text in texts)
        ahead = deque(islice(jobs, threads))
        while ahead:
            ahead.extend(islice(jobs, 1))
            text, job = ahead.popleft()
            if (rows := job.result()) is None:
                raise _first_malformed_row(file, text, line)
            if len(rows.y):
                yield rows, content.share_read
            line += text.count(b"\n")


def _first_malformed_row(file: DataFile, text: bytes, first_line: int) -> DataError:
    line, row = next(each for each in enumerate(text.split(b"\n"), first_line) if parse(each[1]) is None)
    return unsupported(
        f"{file}:{line}",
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
            pa.py_buffer(tracked(memoryview(pairs))),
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
