"""A table that is split over several files, as Spark writes it. The user names a folder or a pattern."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from glob import glob, has_magic
from pathlib import Path
from typing import Any

import pyarrow as pa

from paramserver.wire.errors import DataError


def parts_of(path: Path) -> list[Path]:
    """Return the files of a folder or pattern, sorted by name; [] if the path is neither.

    Raises:
        DataError: if there is no file, or the files of a folder have names that do not belong together.
    """
    if path.is_dir():
        # Spark also writes files that contain no data. Their names start with "_" or ".".
        found = sorted(each for each in _inside(path) if not re.search("/[_.]", f"/{each.relative_to(path)}"))
        if not found:
            raise DataError(f"{path}: not a file, but an empty folder")
        if len({re.sub(r"\d+|=[^/]*|\b[0-9a-f]+\b", "", str(each.relative_to(path))) for each in found}) > 1:
            names = ", ".join(str(each.relative_to(path)) for each in found[:5])
            raise DataError(
                f"{path}: the files of this folder are not numbered parts of one table: {names}. Use a file, or a "
                f"pattern such as {path}/*{found[0].suffix or '.csv'}"
            )
    elif has_magic(str(path)):
        found = sorted(each for each in map(Path, glob(str(path))) if not each.is_dir())
    else:
        return []
    if not found:
        raise DataError(f"{path}: no such data file")
    return found


class Part:
    """A file of a table. The names of its folders can be columns too, such as `day=monday` from Spark or pyarrow.

    Args:
        table: the file, folder or pattern that the user has named.
        path: the file.
        names: the names of its columns.
    """

    def __init__(self, table: Path, path: Path, names: Sequence[str]) -> None:
        self.path = path
        below = next((index for index, name in enumerate(table.parts) if has_magic(name)), len(table.parts))
        cells = (folder.partition("=") for folder in path.parts[below:-1])
        self._folders = {name: cell for name, sign, cell in cells if sign and name not in names}
        #: The names of all columns.
        self.names = [*names, *self._folders]

    def own(self, names: Sequence[str]) -> list[str]:
        """Return which of these columns are in the file itself."""
        return [name for name in names if name not in self._folders]

    def with_folders(self, cells: Any) -> Any:
        """Return an Arrow table of this file, extended by the columns that its folder names define."""
        for name, text in self._folders.items():
            # Plain integers become numbers; anything else stays text.
            value: Any = int(text) if text.isdigit() and str(int(text)) == text else text
            cells = cells.append_column(name, pa.repeat(value, cells.num_rows))
        return cells

    def check_columns(self, first: Part) -> None:
        """Check that a part has the columns of the first, perhaps in another order.

        Raises:
            DataError: if it does not.
        """
        if other := {*self.names} ^ {*first.names}:
            raise DataError(f"{self.path}: the columns differ from those of {first.path}, for example {min(other)!r}")


def _inside(folder: Path) -> Iterator[Path]:
    """Yield what is in a folder and its subfolders. Links to folders are not followed, but yielded like files."""

    def refuse(error: OSError) -> None:
        raise error

    for name, folders, files in os.walk(folder, onerror=refuse):
        inside = Path(name)
        yield from (inside / each for each in files)
        yield from (inside / each for each in folders if (inside / each).is_symlink())
