"""The old values of the rows that have changed since a `CopyOnWriteView` was made.

Rows collect in a buffer. A full buffer is sorted by key, and appended to a file as one run. A reader asks for one range
of keys after another, so it reads each run from front to back, and the file need not fit in the system's cache.

Source: the run generation of an external merge sort; Knuth, "The Art of Computer Programming", volume 3, section 5.4.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np

from paramserver.server.partition.embeddings.column import GrowingColumn, private_array
from paramserver.system.file_writer import ScratchFile
from paramserver.system.mapped_files import Content, expect_random_reads, is_large
from paramserver.system.memory import available_bytes
from paramserver.wire.errors import StateError
from paramserver.wire.logs import warn_once
from paramserver.wire.tensors.embeddings import Keys, TableRows
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.tensor_file import TensorSpec, as_bytes

log = logging.getLogger(__name__)

#: The buffer holds 1/`MAX_RUNS` of the table. A smaller buffer means shorter pauses, but more reads.
MAX_RUNS = 64

#: The smallest buffer, which keeps a small table from writing a run for each row.
MIN_RUN_BYTES = 1 << 16


class Extent(NamedTuple):
    """The place of an array in an `UndoFile`."""

    offset: int
    spec: TensorSpec


class UndoFile:
    """An unnamed file for the runs of all tables of one version. Runs stay in memory while the disk is full.

    Args:
        folder: see `ScratchFile`.
        total_bytes: the size of the tables.
        min_free_bytes: memory that runs must leave free.
    """

    def __init__(self, folder: Path | None, total_bytes: int, min_free_bytes: int) -> None:
        self._file = ScratchFile(folder, total_bytes)
        weakref.finalize(self, self._file.close)
        self._content: Content = b""
        self._size = 0
        self._min_free_bytes = min_free_bytes
        #: Whether the tables are too large to keep their old rows in memory.
        self.is_needed = is_large(total_bytes)
        #: Why neither the disk nor the memory had room for the last array; usually empty.
        self.fault = ""

    @property
    def location(self) -> Path:
        """The folder of the file."""
        return self._file.location

    def store(self, values: Array) -> Extent | Array:
        """Append an array, and return its place. If that fails, return the array in memory."""
        # Every array is aligned.
        offset = -(-self._size // 8) * 8
        try:
            self._file.write(as_bytes(values), offset)
            self._content = self._file.content_so_far()
        except OSError as error:
            reason = f"old table rows cannot be written to {self.location}: {error.strerror}"
            if available_bytes() < self._min_free_bytes:
                self.fault = f"{reason}. They do not fit in memory either. Free some disk space"
            else:
                warn_once(log, f"{reason}; they are kept in memory instead")
            kept = private_array(values.shape, values.dtype)
            kept[:] = values
            return kept
        self._size = offset + values.nbytes
        return Extent(offset, TensorSpec(values.dtype, values.shape))

    def view(self, stored: Extent | Array) -> Array:
        """Return the array for a result of `store`, without reading it."""
        if not isinstance(stored, Extent):
            return stored
        dtype, shape = stored.spec
        return np.frombuffer(self._content, dtype, stored.spec.nbytes // dtype.itemsize, stored.offset).reshape(shape)


class Run(NamedTuple):
    """Rows that are sorted by key."""

    columns: dict[str, Extent | Array]
    #: The start of each key range, followed by the end of the last.
    cuts: list[int]


class SavedColumn(NamedTuple):
    """One column of the saved rows in one range of keys. Its runs are read only by `after`."""

    buffered: Array
    runs: list[Array]
    checksum: int
    location: Path

    def after(self, first: Array) -> Array:
        """Return `first`, followed by the saved values.

        Raises:
            StateError: if the disk has changed them. A snapshot would otherwise have a valid hash and wrong rows.
        """
        if not any(map(len, [self.buffered, *self.runs])):
            return first
        values = np.concatenate([first, self.buffered, *self.runs])
        if _words(values[len(first) + len(self.buffered) :]).sum(dtype=np.uint32) != self.checksum:
            raise StateError(f"old table rows in a temporary file in {self.location} are damaged: check that disk")
        return values


class UndoLog:
    """The saved rows of one table. The caller must hold the lock of the table.

    Args:
        specs: the columns of the whole table.
        bounds: ascending keys. Range number i has the keys from `bounds[i - 1]` up to, but not including, `bounds[i]`.
    """

    def __init__(self, specs: Mapping[str, TensorSpec], bounds: Keys, file: UndoFile) -> None:
        self.file = file
        self._bounds = bounds
        rows = max(1, specs["keys"].shape[0])
        if file.is_needed:
            table_bytes = max(1, sum(spec.nbytes for spec in specs.values()))
            rows = min(rows, max(-(-rows // MAX_RUNS), MIN_RUN_BYTES * rows // table_bytes))
        self._buffer = {name: private_array((rows, *spec.shape[1:]), spec.dtype) for name, spec in specs.items()}
        self._capacity = rows
        self._buffered = 0
        self._runs: list[Run] = []
        #: For each column and each range of keys, the sum of the 32-bit words in all runs.
        self._checksums = {name: np.zeros(bounds.size + 1, np.uint32) for name in specs}

    def append(self, columns: Mapping[str, GrowingColumn], indices: Array) -> None:
        """Copy the rows at these indices. Stop early if the file has a `fault`."""
        while indices.size and not self.file.fault:
            if self._buffered == self._capacity:
                self._write_run()
            chosen, indices = np.split(indices, [self._capacity - self._buffered])
            stop = self._buffered + chosen.size
            for name, buffer in self._buffer.items():
                columns[name].values.take(chosen, axis=0, out=buffer[self._buffered : stop], mode="clip")
            self._buffered = stop

    def _write_run(self) -> None:
        keys = self._buffer["keys"][: self._buffered]
        order = np.argsort(keys)
        cuts = cuts_of(keys[order], self._bounds)
        is_filled = cuts[:-1] < cuts[1:]
        columns = {}
        checksums = {}
        for name, buffer in self._buffer.items():
            values = buffer.take(order, axis=0)
            words = _words(values)
            checksums[name] = np.add.reduceat(words, cuts[:-1][is_filled] * (words.size // keys.size), dtype=np.uint32)
            columns[name] = self.file.store(values)
        for name, sums in checksums.items():
            self._checksums[name][is_filled] += sums
        self._runs.append(Run(columns, cuts.tolist()))
        self._buffered = 0

    def in_range(self, number: int, names: set[str]) -> dict[str, SavedColumn]:
        """Return some columns of the rows in a range of keys. They stay valid without the lock."""
        keys = self._buffer["keys"][: self._buffered]
        is_inside = np.ones(keys.size, bool)
        if number > 0:
            is_inside &= keys >= self._bounds[number - 1]
        if number < self._bounds.size:
            is_inside &= keys < self._bounds[number]
        places = np.flatnonzero(is_inside)
        return {
            name: SavedColumn(
                self._buffer[name].take(places, axis=0),
                [self.file.view(run.columns[name])[run.cuts[number] : run.cuts[number + 1]] for run in self._runs],
                int(self._checksums[name][number]),
                self.file.location,
            )
            for name in names
        }

    def find(self, keys: Keys) -> Iterator[TableRows]:
        """Yield the saved rows for these keys; skip keys without one."""
        if self._buffered:
            self._write_run()
        for run in self._runs:
            if not keys.size:
                return
            stored = TableRows(self.file.view(run.columns["keys"]), self.file.view(run.columns["rows"]))
            expect_random_reads(stored.rows)
            places = np.searchsorted(stored.keys, keys)
            is_found = stored.keys.take(places, mode="clip") == keys
            yield stored.select(places[is_found])
            keys = keys[~is_found]


def cuts_of(sorted_keys: Keys, bounds: Keys) -> Array:
    """Return the start of each key range, followed by the end of the last; for `bounds`, see `UndoLog`."""
    return np.concatenate([[0], np.searchsorted(sorted_keys, bounds), [sorted_keys.size]])


def _words(values: Array) -> Array:
    return values.reshape(-1).view(np.uint32)
