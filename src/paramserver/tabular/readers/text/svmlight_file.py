"""Reads svmlight (libsvm) text: `label index:value index:value …`, kept sparse.

A compiled loop parses it, several times as fast as a csv reader.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np

from paramserver.models.loading.error_text import quote
from paramserver.tabular.columns.column_roles import Choice
from paramserver.tabular.readers.npy_folder import cached_source
from paramserver.tabular.readers.text.streams import open_decompressed, read_lines
from paramserver.tabular.source import ArraySource, Rows
from paramserver.tabular.sparse import HASHED_FEATURES, mapped_csr
from paramserver.wire.errors import DataError
from paramserver.wire.tensors import kernels

#: Text that is ignored: comments, and the query numbers in files for ranking.
UNUSED = re.compile(rb"#[^\n]*|(?<=[ \t])qid:\d+")
#: Number of bytes that are parsed at once. Between two blocks, the worker can send heartbeats.
BLOCK_BYTES = 1 << 22

#: Maximum number of digits that a float64 always holds exactly. Dividing such an integer by a power of ten up to 10¹⁵
#: rounds only once, so the result is the nearest float64.
_EXACT_DIGITS = 15
_TENS = 10.0 ** np.arange(_EXACT_DIGITS + 1)


def open_svmlight(path: Path, choice: Choice) -> ArraySource:
    """Return an svmlight file as a sparse source; `#` starts a comment.

    Indices must be ascending within a row. They count from 1, or from 0 if any row has an index 0. For test data,
    `choice.known` holds the first index of the training data. The number of features is the file's largest index.
    Other files of the same data may have another number, see `sparse.with_features`.

    Raises:
        DataError: with file and line, if a row is malformed; if scipy or numba is missing.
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

    def __init__(self, path: Path, choice: Choice) -> None:
        self._path = path
        known = "" if choice.known is None else "".join(choice.known.columns[:1])
        #: The first index.
        self._base = int(known) if known in ("0", "1") else 1
        self._must_count_from_1 = known == "1"
        self._index: Any = np.int32
        self._value: Any = np.float32
        #: The largest index, and whether all labels are whole numbers.
        self._last, self._is_whole = 0, True

    def blocks(self) -> Iterator[Rows]:
        """Yield the rows of the file."""
        for number, rows in enumerate(_parsed_blocks(self._path)):
            if self._widened(rows) and number:
                raise _TypesTooNarrow
            indices = (rows.x.indices - self._base).astype(self._index, copy=False)
            x = mapped_csr(rows.x.data.astype(self._value), indices, rows.x.indptr, np.iinfo(self._index).max)
            yield Rows(x, rows.y)

    def source(self, rows: Rows) -> ArraySource:
        """Return rows as a source."""
        if self._last < self._base:
            raise DataError(f"{self._path}: no row has a feature; rows such as '1 3:0.5 7:1' are expected")
        x = mapped_csr(rows.x.data, rows.x.indices, rows.x.indptr, self._last - self._base + 1)
        source = ArraySource(str(self._path), x, rows.y, [str(self._base)])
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
    if not kernels.AVAILABLE:
        raise DataError(f"{path}: svmlight needs numba, which is missing: pip install 'paramserver[sparse]'")
    line = 1
    with open_decompressed(path) as file:
        for block in read_lines(file, path, BLOCK_BYTES):
            text = UNUSED.sub(b"", block) if b"#" in block or b"q" in block else block
            rows = parse(text)
            if rows is None:
                raise _first_malformed_row(path, text, line)
            yield rows
            line += block.count(b"\n")


def _first_malformed_row(path: Path, text: bytes, first_line: int) -> DataError:
    line, row = next(each for each in enumerate(text.split(b"\n"), first_line) if parse(each[1]) is None)
    return DataError(
        f"{path}:{line}: {quote(row.decode(errors='replace')[:100])} found; a label and then INDEX:VALUE is expected, "
        "with ascending indices and finite numbers"
    )


def parse(text: bytes) -> Rows | None:
    """Parse whole lines without comments into rows, keeping the indices as written; None if the text is malformed."""
    # Every number is followed by another character. The unused ends of the arrays take no memory.
    most = len(text) // 2 + 1
    numbers, indices, others = np.empty(most), np.empty(most, np.int64), np.empty((most, 3), np.int64)
    count, left = _loop()(np.frombuffer(text, np.uint8), numbers, indices, others, _TENS)
    try:
        for start, stop, at in others[:left].tolist():
            numbers[at] = float(text[start:stop].replace(b"_", b"?"))
    except ValueError:
        return None
    numbers, indices = numbers[: max(count, 0)], indices[: max(count, 0)]
    if count < 0 or not np.isfinite(numbers).all():
        return None
    is_label = indices < 0
    heads = np.flatnonzero(is_label)
    starts = np.append(heads, count) - np.arange(len(heads) + 1)
    return Rows(mapped_csr(numbers[~is_label], indices[~is_label], starts, HASHED_FEATURES), numbers[heads])


@lru_cache
def _loop() -> Any:
    import numba  # an extra, and slow to import

    floats, integers = numba.float64[::1], numba.int64[::1]
    text = numba.types.Array(numba.uint8, 1, "C", readonly=True)
    return kernels.compiled(_parse, text, floats, integers, numba.int64[:, ::1], floats)


def _parse(text: Any, numbers: Any, indices: Any, others: Any, tens: Any) -> tuple[int, int]:
    """Write all numbers and their indices to the arrays; labels have the index −1.

    Numbers with an exponent or many digits are not converted here. For each, `others` gets the start and end of its
    text, and its index in `numbers`. Return the used lengths of `numbers` and `others`; (−1, 0) if malformed.
    """
    size, count, left, at = text.size, 0, 0, 0
    # The previous index, or −2 at the start of a row.
    last = -2
    while at < size:
        if text[at] <= 32:
            if text[at] == 10:
                last = -2
            at += 1
            continue
        index = -1
        if last > -2:
            start, index = at, 0
            while at < size and 48 <= text[at] <= 57:
                index = index * 10 + text[at] - 48
                at += 1
            if not 0 < at - start <= 18 or at == size or text[at] != 58 or index <= last:
                return -1, 0
            at += 1
        last = index
        start = at
        is_negative = at < size and text[at] == 45
        if is_negative or (at < size and text[at] == 43):
            at += 1
        digits, decimals, mantissa = 0, -1, 0
        while at < size and (48 <= text[at] <= 57 or (text[at] == 46 and decimals < 0)):
            if text[at] == 46:
                decimals = 0
            else:
                mantissa = mantissa * 10 + text[at] - 48
                digits += 1
                decimals += decimals >= 0
            at += 1
        value = 0.0
        if 0 < digits <= _EXACT_DIGITS and (at == size or text[at] <= 32):
            value = mantissa / tens[max(decimals, 0)]
            if is_negative:
                value = -value
        else:
            while at < size and text[at] > 32:
                at += 1
            others[left, 0], others[left, 1], others[left, 2] = start, at, count
            left += 1
        numbers[count], indices[count] = value, index
        count += 1
    return count, left
