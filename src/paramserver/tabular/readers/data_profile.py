"""What the client finds out about the training data to choose defaults. It reads rows only if the data is small."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sized
from contextlib import suppress
from pathlib import PurePath
from typing import Any

from paramserver.models.data_profile import DataProfile
from paramserver.models.files.reachability import is_unreachable
from paramserver.models.loading.access import Access
from paramserver.tabular.readers.formats import FORMATS, FileSummary, describe_files, open_source
from paramserver.wire.errors import ParamserverError

#: Larger data is assumed to have a row for each of the default shards.
_TINY_BYTES = 1 << 20


def visible_files(name: str, access: Access) -> FileSummary | None:
    """Like `describe_files`, but give up soon on a URL that does not answer."""
    return None if is_unreachable(name, access) else describe_files(name, access)


def count_row_values(x: Any, data: Mapping[str, Any]) -> int:
    """Return `DataProfile.row_values` for features or a table in memory, given the settings of the section `data`."""
    shape: tuple[int, ...] = (1, len(x)) if isinstance(x, Mapping) else getattr(x, "shape", ())
    if len(shape) != 2 or not shape[0]:
        return 0
    if hasattr(x, "nnz"):
        return math.ceil(int(x.nnz) / shape[0])
    features, ignored = (_count_names(data.get(key)) for key in ("features", "ignore"))
    return features or max(0, int(shape[1]) - ignored - bool(data.get("label")) - bool(data.get("weight")))


def _count_names(names: Any) -> int:
    # Invalid values are reported when the job is created.
    return 1 if isinstance(names, str) else len(names) if isinstance(names, Sized) else 0


def read_profile(data: Mapping[str, Any], access: Access, needs_rows: bool) -> DataProfile:
    """Return the profile of the data that a job names. Errors in the data are left for the workers to report.

    Args:
        data: the user's settings in the section `data`.
        access: the code and the data that the job may use.
        needs_rows: whether to count the rows of all small data, and not only of tiny data.
    """
    name = str(data["source"])
    # With sites, a file on this machine holds at most one site's rows.
    files = None if data.get("sites") else visible_files(name, access)
    if files is None:
        sparse_suffixes = FORMATS["svmlight"][0].split()
        suffixes = PurePath(name.lower()).suffixes + PurePath(name.lower().partition("?")[0]).suffixes
        return DataProfile(is_sparse=any(suffix in sparse_suffixes for suffix in suffixes))
    rows = row_values = 0
    if not files.is_large and (needs_rows or files.nbytes <= _TINY_BYTES):
        choice = {key: data[key] for key in ("label", "columns", "hash", "features", "ignore", "weight") if key in data}
        with suppress(ParamserverError, TypeError):
            source = open_source(name, access=access, allow_missing=True, **choice)
            rows, row_values = source.rows, count_row_values(source.unchecked.x, {})
    return DataProfile(rows, files.nbytes, files.format == "svmlight", row_values)
