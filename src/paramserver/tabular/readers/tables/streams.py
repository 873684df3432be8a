"""Reads plain and compressed files from start to end."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pyarrow as pa

from paramserver.models.files.data_file import DataFile
from paramserver.wire.errors import DataError

#: How to decompress an open file, by its first bytes.
DECOMPRESSORS: dict[bytes, Callable[[Any], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
    b"\x28\xb5\x2f\xfd": lambda stored: pa.CompressedInputStream(stored, "zstd"),
}
#: Decompressors read little at a time, and in an object store each read would be a request.
_BUFFER_BYTES = 1 << 22


class Content(io.BufferedIOBase):
    """The decompressed content of a file of `size` bytes."""

    def __init__(self, stored: io.BufferedReader[Any], size: int) -> None:
        self._stored = stored
        self._size = size
        opening = stored.peek()
        decompress = next((DECOMPRESSORS[each] for each in DECOMPRESSORS if opening.startswith(each)), None)
        self.is_compressed = decompress is not None
        self._stream = stored if decompress is None else decompress(stored)
        self._head = io.BytesIO()
        #: How much of the file has been read, from 0 to 1.
        self.share_read = 0.0

    def head(self, count: int) -> bytes:
        """Return the first `count` bytes, which `read` will return again. Call this before `read`."""
        self._head = io.BytesIO(self.read(count))
        return self._head.getvalue()

    def readable(self) -> bool:
        """Return True."""
        return True

    def read(self, count: int | None = None, /) -> bytes:
        """Read `count` bytes, or fewer at the end of the file."""
        assert count is not None
        content = self._head.read(count)
        content += self._stream.read(count - len(content))
        self.share_read = self._stored.tell() / max(1, self._size)
        return content

    read1 = read

    def line_blocks(self, size: int) -> Iterator[bytes]:
        """Yield the content in blocks of whole lines, each of about this size."""
        rest = b""
        while content := self.read(size):
            lines, end, rest = (rest + content).rpartition(b"\n")
            if end:
                yield lines + end
        if rest:
            yield rest


@contextmanager
def open_content(file: DataFile, buffer_bytes: int = _BUFFER_BYTES) -> Iterator[Content]:
    """Open a file, and decompress it if necessary.

    Raises:
        DataError: if the file is damaged. Reading the content may raise it too.
    """
    try:
        with io.BufferedReader(file.open_binary(), buffer_bytes) as stored:
            yield Content(stored, file.size)
    except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
        raise DataError(f"{file}: cannot be read: {error}") from None
