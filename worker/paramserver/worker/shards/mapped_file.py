"""Notices that a memory-mapped data file was changed during the training."""

from __future__ import annotations

import os
from typing import NamedTuple

import numpy as np

from paramserver.data.sparse import Features
from paramserver.wire.errors import DataError


class MappedFile(NamedTuple):
    """A memory-mapped file from which every step reads a shard's rows."""

    path: str
    #: Size and modification time when the shard was opened.
    size: int
    mtime_ns: int

    def check(self) -> None:
        """Check that the file is the same as at the start.

        Raises:
            DataError: if it was changed or removed.
        """
        try:
            now = os.stat(self.path)
        except OSError as error:
            raise DataError(f"{self.path} is gone: {error.strerror}. Training reads it in every step") from None
        if (now.st_size, now.st_mtime_ns) != (self.size, self.mtime_ns):
            raise DataError(
                f"{self.path} was changed during the training, which reads it in every step: restore the file to "
                "continue, or train again with the new data"
            )


def mapped_file(x: Features) -> MappedFile | None:
    """Return the file that dense or csr x is mapped from; None if x is in memory."""
    found = x if isinstance(x, np.ndarray) else x.data
    while isinstance(found, np.ndarray):
        if isinstance(found, np.memmap) and found.filename is not None:
            state = os.stat(found.filename)
            return MappedFile(str(found.filename), state.st_size, state.st_mtime_ns)
        found = found.base
    return None
