"""Data that is given as a list with one (X, y) for each shard. It becomes one table with contiguous shards."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from paramserver.models.loading.error_text import safe_error_text
from paramserver.tabular.readers.memory import arrow_array, as_array, columns_of
from paramserver.training.settings.held_out import rows_of
from paramserver.wire.errors import DataError, JobError


def is_list_of_shards(data: Any) -> bool:
    """Return whether data is a list of pairs (X, y), or of triples with weights, and not a list of rows."""
    if not isinstance(data, list) or not data:
        return False
    return all(isinstance(each, tuple | list) and len(each) in (2, 3) and all(map(_has_rows, each)) for each in data)


def refuse_shards(data: Any) -> None:
    """Refuse what looks like a list of shards, which PyTorch and JAX would mistake for examples or inputs."""
    if not is_list_of_shards(data) or not all(getattr(x, "ndim", 0) > 1 and len(x) == len(y) for x, y, *_ in data):
        return
    sizes = [len(x) for x, *_ in data]
    if len(sizes) < max(sizes):
        raise DataError(
            f"the data looks like {len(sizes)} shards, which is not supported with PyTorch and JAX. "
            f"For shards, concatenate the pairs, and set shards={len(sizes)}, shard_weights={sizes} and "
            "contiguous_shards=True. For examples, stack them into one (X, y), or use a Dataset"
        )


def join_shards(name: str, shards: Sequence[Sequence[Any]]) -> tuple[tuple[Any, ...], list[int]]:
    """Return the rows of all shards in order as one (X, y), and the number of rows of each shard.

    Raises:
        DataError: if a shard is empty or malformed, or the shards have different columns.
    """
    loaded = [[_table_or_array(f"{name}[{number}]", part) for part in each] for number, each in enumerate(shards)]
    for number, shard in enumerate(loaded):
        counts = [*map(rows_of, shard)]
        if len({*counts}) > 1 or not counts[0]:
            and_weights = " and weights" if len(counts) > 2 else ""
            raise DataError(
                f"{name}[{number}] has {counts[0]} rows and {' and '.join(map(str, counts[1:]))} labels"
                f"{and_weights}; each shard needs at least one row, and a label for each row"
            )
        schema = _describe_schema(shard)
        first_schema = _describe_schema(loaded[0])
        if schema != first_schema:
            raise DataError(
                f"{name}[{number}] has {schema}, but {name}[0] has {first_schema}: give all shards the same columns"
            )
    try:
        return tuple(map(_concatenate_parts, zip(*loaded, strict=True))), [rows_of(shard[0]) for shard in loaded]
    except (pa.ArrowException, TypeError) as error:
        raise DataError(f"{name}: a column has different types in the shards: {safe_error_text(error)}") from None


def keys_for(sizes: Sequence[int], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of the section `data` that cut the joined rows into shards of these sizes.

    Raises:
        JobError: if the user's settings ask for other shards.
    """
    keys: dict[str, Any] = {"shards": len(sizes), "shard_weights": [*map(float, sizes)], "contiguous_shards": True}
    for key, value in keys.items():
        if not np.array_equal(settings.get(key, value), value):
            raise JobError(
                f"{key} is {settings[key]!r}, but the data is a list of {len(sizes)} shards: leave out {key}"
            )
    return keys


def _has_rows(part: Any) -> bool:
    return bool(getattr(part, "shape", None)) or isinstance(part, list | Mapping) or hasattr(part, "collect")


def _table_or_array(origin: str, part: Any) -> Any:
    names, columns = columns_of(part)
    if columns:
        return pa.table([arrow_array(origin, column) for column in columns], names)
    return part if hasattr(part, "tocsr") or np.ma.isMaskedArray(part) else as_array(origin, part)


def _describe_schema(shard: Sequence[Any]) -> str:
    """Describe what all shards must have in common. The columns of tables may be in any order."""
    return " and ".join(
        f"{name} with the columns {sorted(part.column_names)}"
        if isinstance(part, pa.Table)
        else f"{name} of shape ({', '.join(['n', *map(str, part.shape[1:])])})"
        for name, part in zip(("X", "y", "weights"), shard, strict=False)
    )


def _concatenate_parts(parts: Sequence[Any]) -> Any:
    if isinstance(parts[0], pa.Table):
        return pa.concat_tables(parts, promote_options="permissive")
    if any(hasattr(part, "tocsr") for part in parts):
        from scipy import sparse

        return sparse.vstack([*map(sparse.csr_array, parts)], format="csr")
    concatenate: Any = np.ma.concatenate if any(map(np.ma.isMaskedArray, parts)) else np.concatenate
    return concatenate(parts)
