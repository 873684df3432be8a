"""A table in one or several files, which can be read whole, for one shard, or block by block."""

from __future__ import annotations

import errno
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Protocol

import numpy as np
import pyarrow as pa

from paramserver.models.files import cache
from paramserver.models.files.data_file import DataFile, are_large
from paramserver.tabular.columns.column_roles import ColumnChoice
from paramserver.tabular.readers import npy_folder
from paramserver.tabular.readers.tables.pieces import Group, Piece, deal
from paramserver.tabular.source import Rows, SharedSource, Source
from paramserver.wire.errors import DataError
from paramserver.wire.job.file_names import is_url
from paramserver.wire.logs import warn_once
from paramserver.wire.progress import reading

log = logging.getLogger(__name__)

#: Files are split, if their format allows it, until there are about this many pieces for each shard.
PIECES_PER_SHARD = 16


class Parser(Protocol):
    """Parses some pieces of a table."""

    #: Everything besides the pieces on which the result depends.
    settings: object
    #: The files in which `blocks` has found no rows.
    empty_files: list[DataFile]

    def blocks(self, report: Callable[[int], None]) -> Iterator[Rows]:
        """Yield the rows in blocks, and report the bytes read so far after each."""

    def source(self, rows: Rows) -> Source:
        """Return rows as a source that describes the columns of all blocks."""

    def place(self, row: int) -> str:
        """Return where a row is, for error messages. This may be slow."""


class ParseAgain(Exception):
    """A parser has changed its types for a later block, so the earlier blocks must be discarded."""


class FileTable(ABC):
    """A table in files of one format. Every method raises a `DataError` that names the file if one is malformed.

    Args:
        name: the file, folder, pattern or URL, for messages.
        files: its files.
        choice: what to read.
        notes: what the user should check about the list of files.
    """

    def __init__(self, name: str, files: list[DataFile], choice: ColumnChoice, notes: Sequence[str] = ()) -> None:
        self.name = name
        self.choice = choice
        self.notes = tuple(notes)
        self.is_large = are_large(files)
        self.files = [file for file in files if file.size] or files[:1]
        self._empty_files = [file for file in files if not file.size]
        #: The pieces and their groups, by the arguments of `open_part`. Finding them may read file footers.
        self._deals: dict[tuple[int, bool], tuple[list[Piece], list[Group]]] = {}
        #: The last source that was opened, with its pieces. Consecutive shards may share it.
        self._last_opened: tuple[list[Piece], Source] | None = None

    def open_all(self) -> Source:
        """Return all rows."""
        return self._open([Piece(file, file.size) for file in self.files], part=None)

    def open_part(self, part: int, parts: int, is_contiguous: bool = False) -> SharedSource:
        """Read only the pieces that one of `parts` shards needs, see `deal`. All shards share a small table."""
        if not self.is_large or parts == 1:
            return SharedSource(self.open_all(), part, parts)
        key = parts, is_contiguous
        if key not in self._deals:
            max_bytes = sum(file.size for file in self.files) // (PIECES_PER_SHARD * parts)
            pieces = [piece for file in self.files for piece in self._pieces_of(file, max_bytes)]
            self._deals[key] = pieces, deal([piece.size for piece in pieces], parts, is_contiguous)
        pieces, groups = self._deals[key]
        if len(groups) == 1:
            return SharedSource(self.open_all(), part, parts)
        numbers, shards = next(group for group in groups if part in group.shards)
        source = self._open([pieces[number] for number in numbers], shards.start)
        return SharedSource(source, shards.index(part), len(shards))

    def stream(self) -> Iterator[Source]:
        """Yield all rows in order, without using the cache. A large table comes as many small sources."""
        if not self.is_large:
            yield self.open_all()
            return
        empty_files = [*self._empty_files]
        for file in self.files:
            is_empty = True
            for source in self._stream_file(file):
                is_empty = False
                yield source
            if is_empty:
                empty_files.append(file)
        for note in self.notes + self._empty_file_notes(empty_files):
            warn_once(log, note)

    @abstractmethod
    def _parser(self, pieces: Sequence[Piece], is_everything: bool) -> Parser:
        """Return a parser for some pieces. If the table has other pieces, it must agree with their parsers."""

    @abstractmethod
    def _stream_file(self, file: DataFile) -> Iterator[Source]:
        """Yield the rows of a file in blocks."""

    def _pieces_of(self, file: DataFile, max_bytes: int) -> list[Piece]:  # noqa: ARG002
        """Return a file as pieces. It is split only if it has more than `max_bytes`, and its format allows that."""
        return [Piece(file, file.size)]

    def _open(self, pieces: list[Piece], part: int | None) -> Source:
        """Return the rows of the pieces of a part; None stands for the whole table."""
        if self._last_opened is not None and self._last_opened[0] == pieces:
            return self._last_opened[1]
        parser = self._parser(pieces, is_everything=part is None)
        source = None
        while source is None:
            with suppress(ParseAgain):
                source = self._cached(pieces, parser, part) if self.is_large else self._in_memory(pieces, parser)
        source.place = parser.place
        source.notes += self.notes + self._empty_file_notes(self._empty_files)
        if self.choice.known is not None:
            # Only the notes on training data reach the user through the statistics.
            for note in self.notes + self._empty_file_notes([*self._empty_files, *parser.empty_files]):
                warn_once(log, note)
        self._last_opened = pieces, source
        return source

    def _cached(self, pieces: Sequence[Piece], parser: Parser, part: int | None) -> Source:
        """Parse pieces into the cache, unless they are there. The workers of a machine share these arrays."""

        def fill(folder: Path) -> None:
            with closing(_blocks(pieces, parser)) as blocks:
                npy_folder.save(folder, map(_with_float_labels, blocks), partial(self._described, parser))
            pa.default_memory_pool().release_unused()

        # Entries with the same key replace each other, for example when a folder gains a file every day.
        location = self.name if is_url(self.name) else Path(self.name).resolve()
        key = f"{location} {part}"
        states = [(file.path, file.parts, file.size, file.mtime_ns, file.ctime_ns, group) for file, _, group in pieces]
        try:
            return npy_folder.open_saved(self.name, cache.entry(key, (states, parser.settings), fill), self.choice)
        except OSError as error:
            advice = "Set XDG_CACHE_HOME to a writable folder with more space"
            if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                megabytes = sum(piece.size for piece in pieces) / 1e6
                raise DataError(
                    f"{self.name}: the cache in {cache.directory()} is full ({error.strerror}). It must hold all "
                    f"shards of this machine, with up to 16 bytes for each cell, and this one has {megabytes:,.0f} MB "
                    f"of files. {advice}, or free some space. Then restart the worker"
                ) from None
            reason = f"the cache cannot be written: {error}. {advice}"
        except OverflowError:
            reason = "a label exceeds 2**53"
        source = self._in_memory(pieces, parser)
        source.notes += (f"{Path(self.name).name}: a worker holds its rows in memory, because {reason}",)
        return source

    def _in_memory(self, pieces: Sequence[Piece], parser: Parser) -> Source:
        x, y, weights = zip(*_blocks(pieces, parser), strict=True)
        if isinstance(x[0], np.ndarray):
            features = np.concatenate(x)
        else:
            from scipy.sparse import vstack

            features = vstack(x, format="csr")
        rows = Rows(features, np.concatenate(y), None if weights[0] is None else np.concatenate(weights))
        return self._described(parser, rows)

    def _described(self, parser: Parser, rows: Rows) -> Source:
        source = parser.source(rows)
        source.notes += self._empty_file_notes(parser.empty_files)
        return source

    def _empty_file_notes(self, files: Sequence[DataFile]) -> tuple[str, ...]:
        return empty_notes(self.name, [file.relative_path for file in files])


def empty_notes(table: str, paths: Sequence[str]) -> tuple[str, ...]:
    """Name the files or folders without rows. Spark writes such files, but so does an export that has failed."""
    if not paths:
        return ()
    names = ", ".join(paths[:3])
    if len(paths) > 3:
        names += f" and {len(paths) - 3} more"
    verb = "is" if len(paths) == 1 else "are"
    return (f"{Path(table).name}: {names} {verb} empty. Check that no rows are missing",)


def _blocks(pieces: Sequence[Piece], parser: Parser) -> Generator[Rows]:
    with reading(sum(piece.size for piece in pieces)) as report:
        yield from parser.blocks(report)


def _with_float_labels(rows: Rows) -> Rows:
    """Give all blocks one label type, since a missing value or a fraction makes the labels of some blocks floats."""
    if rows.y.dtype.kind in "iu" and ((rows.y > 2**53) | (rows.y < -(2**53))).any():
        raise OverflowError("as floats, different classes would become equal")
    return rows._replace(y=rows.y.astype(np.float64))
