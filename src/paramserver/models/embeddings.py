"""The embedding tables that a model declares, and the rows that a batch needs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from paramserver.models.array_values import describe
from paramserver.models.batches import Batch
from paramserver.models.framework_model import reads_examples
from paramserver.models.model import Model, Params, call
from paramserver.system.mapped_files import expect_random_reads, limit_resident_pages
from paramserver.wire.errors import ModelError, RequestError
from paramserver.wire.tensors.embeddings import (
    PLACEHOLDER,
    Keys,
    Table,
    TableRows,
    check_tables,
    initial_rows,
    look_up_rows,
    tensor_names,
    versions_name,
)
from paramserver.wire.tensors.key_advice import key_advice
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.overwrites import guarded, unchanged


def declared_tables(model: Model, learns: bool = False) -> dict[str, Table]:
    """Return the tables of a model by name; {} if it has no method `tables`.

    The tables include their `memory` columns only if `learns` is true.

    Raises:
        ModelError: if a table is invalid, or the model has no method `keys`.
    """
    if not hasattr(model, "tables"):
        return {}
    tables = call(model, "tables")
    if not isinstance(tables, dict) or not all(isinstance(table, Table) for table in tables.values()):
        raise ModelError(f"tables returned {describe(tables)}; a dict of Table by name is expected")
    if tables and not hasattr(model, "keys"):
        raise ModelError(
            f"{type(model).__name__} has tables but no method 'keys'; see docs/extending.md#embedding-tables"
        )
    try:
        check_tables(tables, ())
    except RequestError as error:
        raise ModelError(str(error)) from None
    if learns:
        return tables
    return {name: Table(table.dim - table.memory, table.scale) for name, table in tables.items()}


def keys_of(model: Model, tables: Mapping[str, Table], batch: Batch) -> dict[str, Keys]:
    """Return the keys of the rows that a batch needs, by table in the order of `tables`: int64, of any shape.

    Raises:
        ModelError: if `keys` fails or returns anything but an array of whole numbers for every table.
    """
    keys_by_table = call(model, "keys", batch)
    if not isinstance(keys_by_table, dict) or set(keys_by_table) != set(tables):
        raise ModelError(f"keys returned {describe(keys_by_table)}; a dict with {', '.join(tables)} is expected")
    for name, keys in keys_by_table.items():
        if not isinstance(keys, np.ndarray) or keys.dtype.kind not in "iu":
            raise ModelError(
                f"keys returned {describe(keys)} for table {name!r}; an array of int64 is expected. "
                f"{key_advice(name, keys)}"
            )
    # Hashes above 2⁶³ keep their bits: the cast wraps around.
    return {name: keys_by_table[name].astype(np.int64, copy=False) for name in tables}


def with_tables_apart(tables: Mapping[str, Table], initial: Params) -> Params:
    """Return the initial parameters with each table split into two tensors, keys and rows; see `tensor_names`."""
    dense = {name: values for name, values in initial.items() if name not in tables}
    if not dense:
        # Add a placeholder without a gradient, because θ needs at least one dense tensor.
        dense[PLACEHOLDER] = np.zeros(1)
    for name, rows in initial.items():
        if name in tables:
            dense |= dict(zip(tensor_names(name), (np.arange(len(rows)), rows), strict=True))
    return dense


@dataclass(frozen=True, eq=False)
class StoredTable:
    """A table of a trained model. Its arrays may be views of a file that is larger than the memory."""

    name: str
    table: Table
    #: The seed of the job, which determines the initial rows.
    seed: int
    #: Ascending, shape (n,).
    keys: Keys
    #: Shape (n, dim), followed by any `memory` columns.
    rows: Array

    def __post_init__(self) -> None:
        expect_random_reads(self.keys)
        expect_random_reads(self.rows)

    def __getitem__(self, keys: Keys) -> Array:
        """Return the rows of keys of any shape, and read no others. A key that is not stored gets its initial row."""
        with unchanged([self.keys, self.rows]):
            rows = look_up_rows(self.seed, self.name, self.table, TableRows(self.keys, self.rows), keys.ravel())
        # A page fault also maps the neighbours of its page, so a few thousand rows would map most of a table.
        limit_resident_pages(self.rows)
        return rows.reshape(*keys.shape, self.table.dim)

    def __getstate__(self) -> dict[str, Any]:
        return guarded(vars(self))


def with_stored_tables(tables: Mapping[str, Table], theta: Mapping[str, Array], seed: int) -> dict[str, Any]:
    """Return θ with each table's keys and rows combined into one `StoredTable`.

    A table that is one whole tensor in θ stays as it is, since it can be indexed in the same way.
    """
    params: dict[str, Any] = dict(theta)
    for name, table in tables.items():
        if name not in params:
            keys, rows = (params.pop(tensor) for tensor in tensor_names(name))
            params.pop(versions_name(name), None)
            params[name] = StoredTable(name, table, seed, keys, rows)
    return params


def with_rows(model: Model, theta: Mapping[str, Array], batch: Batch, seed: int) -> Params:
    """Return the parameters to pass to `predict` and `loss_and_grad` for a batch, from a θ with whole tables.

    A key that training never saw gets a row of zeros. A PyTorch model gets the tables themselves, and reads rows as it
    needs them; see `with_stored_tables`.
    """
    tables = declared_tables(model)
    if not tables or reads_examples(model):
        return with_stored_tables(tables, theta, seed)
    params = with_stored_tables({name: replace(table, scale=0.0) for name, table in tables.items()}, theta, seed)
    return params | {name: params[name][keys] for name, keys in keys_of(model, tables, batch).items()}


def zero_untrained_rows(name: str, table: Table, seed: int, keys: Keys, rows: Array) -> Array:
    """Return pulled rows, shape (*keys.shape, dim), as `with_rows` would: initial rows are replaced with zeros."""
    if not table.scale:
        return rows
    # Compare the first column alone, which rules out nearly all trained rows at a fraction of the cost.
    first = initial_rows(seed, name, Table(1, table.scale), keys.ravel(), rows.dtype).reshape(keys.shape)
    is_initial = rows[..., 0] == first
    initial = initial_rows(seed, name, table, keys[is_initial], rows.dtype)[:, : rows.shape[-1]]
    is_initial[is_initial] = (rows[is_initial] == initial).all(axis=1)
    return np.where(is_initial[..., None], 0, rows)
