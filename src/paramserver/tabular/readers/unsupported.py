"""The error for a file that no reader understands."""

from __future__ import annotations

from pathlib import Path

from paramserver.wire.errors import DataError


def unsupported(place: Path | str, cause: str) -> DataError:
    """Return the error for a file, or for a `file:line`, that is not in a supported format."""
    return DataError(
        f"{place}: cannot be read as data: {cause}. The supported formats are csv, Parquet, Feather, npy, npz and "
        "svmlight. Load other data with a library such as pandas, and pass the DataFrame or convert it to Parquet"
    )
