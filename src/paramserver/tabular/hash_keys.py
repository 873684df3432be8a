"""`paramserver.hash_keys`."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.tabular.columns.column_roles import clean_names
from paramserver.tabular.columns.column_types import ColumnConverter
from paramserver.tabular.columns.hashing import hash_cells
from paramserver.tabular.readers.memory import arrow_array
from paramserver.tabular.source import row_locator
from paramserver.wire.errors import DataError


def hash_keys(column: str, ids: Any) -> NDArray[np.int64]:
    """Return the keys that `hash` gives to some ids of a column, for example to look up their embeddings.

    A key depends only on the column's name and the id's text, so 7 and "7" have the same one. Blanks around an id do
    not count. Every text has a key, so a misspelt column is not an error. Give times as text, exactly as training has
    read them.

    Example:
        >>> import paramserver as ps
        >>> ps.hash_keys("item", [7, "7", "book"]).tolist()
        [1697602109243877, 1697602109243877, 8589960498724782]

    Args:
        column: the name of the column, as in `result.data.columns`. If the data had no names, that is the column's
            number as text, such as "3".
        ids: n ids, as a list, an array, or a column of pandas, polars or pyarrow. None stands for an empty cell.

    Returns:
        int64, shape (n,), each below 2⁵³.

    Raises:
        DataError: if `column` is not a name, or `ids` is not one column of ids.
    """
    if not isinstance(column, str):
        raise DataError(f"column is {column!r}; its name is expected, as in result.data.columns")
    if isinstance(ids, str | bytes) or not hasattr(ids, "__len__") or len(getattr(ids, "shape", (0,))) != 1:
        raise DataError(f"ids is {ids!r:.80}; a list or one column is expected. Put a single id in a list")
    if not len(ids):
        return np.empty(0, np.int64)
    [name] = clean_names([column])
    converter = ColumnConverter("ids", name, "category")
    return hash_cells(name, converter.read_categories(arrow_array("ids", ids), row_locator("ids")))
