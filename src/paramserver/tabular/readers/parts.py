"""One file of a table that is split over several files, as Spark writes it."""

from __future__ import annotations

from collections.abc import Sequence
from glob import has_magic
from pathlib import Path
from typing import Any

import pyarrow as pa

from paramserver.wire.errors import DataError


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
