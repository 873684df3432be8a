"""Reads plain and compressed files in blocks."""

from __future__ import annotations

import bz2
import gzip
import lzma
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any, cast

import pyarrow as pa

from paramserver.wire.errors import DataError

#: How to open a compressed file, by its first bytes.
DECOMPRESSORS: dict[bytes, Callable[..., Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
    b"\x28\xb5\x2f\xfd": lambda path, mode: pa.CompressedInputStream(path.open(mode), "zstd"),
}


def read_from(file: IO[bytes], count: int, path: Path) -> bytes:
    """Read up to `count` bytes of a file that `open_decompressed` has opened, fewer only at its end.

    Raises:
        DataError: if the file is damaged.
    """
    try:
        return file.read(count)
    except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
        raise DataError(f"{path}: cannot be read: {error}") from None


def read_lines(file: IO[bytes], path: Path, size: int) -> Iterator[bytes]:
    """Yield a file in blocks of whole lines, each of about this size.

    Raises:
        DataError: if the file is damaged.
    """
    rest = b""
    while content := read_from(file, size, path):
        lines, end, rest = (rest + content).rpartition(b"\n")
        if end:
            yield lines + end
    if rest:
        yield rest


def open_decompressed(path: Path) -> IO[bytes]:
    """Open a file for reading, and decompress it if necessary."""
    return cast(IO[bytes], (decompressor(path) or open)(path, "rb"))


def decompressor(path: Path) -> Callable[..., Any] | None:
    """Return the function that opens a compressed file; None for others."""
    with path.open("rb") as file:
        opening = file.read(max(map(len, DECOMPRESSORS)))
    return next((DECOMPRESSORS[each] for each in DECOMPRESSORS if opening.startswith(each)), None)
