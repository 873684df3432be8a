"""The facts about training data that a job's defaults depend on. `tabular.readers.data_profile` finds them."""

from __future__ import annotations

from typing import NamedTuple


class DataProfile(NamedTuple):
    """The facts that defaults depend on. They are the same for a file, a folder, a pattern and a URL."""

    #: 0 if the rows were not counted.
    rows: int = 0
    #: The size of all files; 0 if there are none that this machine can read.
    nbytes: int = 0
    is_sparse: bool = False
    #: The number of feature columns, or for sparse data the mean number of stored values in a row; 0 if it is unknown.
    row_values: int = 0
