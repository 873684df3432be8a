"""Checks and copies the arrays that a program hands over: its first θ, its gradients and the keys of rows."""

from __future__ import annotations

import math
import reprlib
from collections.abc import Collection, Mapping
from numbers import Integral
from typing import Any

import numpy as np

from paramserver.models.model import as_numpy, checked_loss
from paramserver.system.mapped_files import mapping_of, row_blocks
from paramserver.wire.errors import ModelError, NotFinite, RequestError, did_you_mean
from paramserver.wire.limits import MAX_PROGRAM_SAMPLES
from paramserver.wire.tensors.embeddings import Keys, Table, TableRows, is_ascending, tensor_names, versions_name
from paramserver.wire.tensors.layout import Array, is_finite
from paramserver.worker.compute import Gradient
from paramserver.worker.exchange.embedding_rows import DistinctKeys

NO_KEYS: Keys = np.empty(0, np.int64)


def dtype_of(init: Mapping[str, Any], tables: Collection[str]) -> str:
    """Infer the job's dtype from the initial θ: float64 for plain numbers, and float32 if there are no values.

    Raises:
        RequestError: if the arrays have different types, or one that a job cannot have.
    """
    integers = {name for table in tables for name in (tensor_names(table)[0], versions_name(table))}
    arrays = {name: as_numpy(value) for name, value in init.items() if name not in integers}
    names_by_type = {array.dtype.name: name for name, array in arrays.items() if hasattr(array, "dtype")}
    if len(names_by_type) > 1 or not names_by_type.keys() <= {"float32", "float64"}:
        types = " and ".join(f"{name!r} is {dtype}" for dtype, name in names_by_type.items())
        raise RequestError(f"in init, {types}, but θ must be all float32 or all float64: convert it, or pass dtype=")
    return next(iter(names_by_type), "float64" if arrays else "float32")


def first_parameters(
    init: Mapping[str, Any], tables: Mapping[str, Table], dtype: str
) -> tuple[dict[str, Array], dict[str, Array]]:
    """Return copies of the dense tensors in `init`, and of the keys and rows with which each table starts.

    Sorted rows in a read-only file are not copied.

    Raises:
        RequestError: if a value is not a finite number, or rows do not fit their table.
    """
    rest = dict(init)
    rows: dict[str, Array] = {}
    for name, table in tables.items():
        keys_name, rows_name = tensor_names(name)
        keys = rest.pop(keys_name, NO_KEYS)
        values = rest.pop(rows_name, np.empty((0, table.dim)))
        if not _is_on_disk(keys) or keys.dtype != np.int64:
            keys = checked_keys(name, keys)
        if _is_on_disk(values) and values.dtype == dtype:
            for block in row_blocks(values):
                _finite_copy(rows_name, values[block], dtype)
        else:
            values = _finite_copy(rows_name, values, dtype)
        # Drop the row versions that `read` also returns, because they are meaningless in another job.
        rest.pop(versions_name(name), None)
        if keys.ndim != 1 or values.shape != (keys.size, table.dim) or not _are_distinct(keys):
            raise RequestError(
                f"in init, {keys_name!r} has the shape {keys.shape} and {rows_name!r} has {values.shape}, but the "
                f"table needs n different keys, and rows of the shape (n, {table.dim})"
            )
        rows |= TableRows(keys, values).in_order().tensors(name)
    return {name: _finite_copy(name, value, dtype) for name, value in rest.items()}, rows


def _is_on_disk(value: Any) -> bool:
    """Return whether a value is a read-only array in a file, such as a large table that `read` has returned."""
    return (
        isinstance(value, np.ndarray) and value.ndim > 0 and not value.flags.writeable and mapping_of(value) is not None
    )


def _are_distinct(keys: Keys) -> bool:
    return is_ascending(keys) or is_ascending(np.sort(keys))


def _finite_copy(name: str, value: Any, dtype: str) -> Array:
    with np.errstate(over="ignore"):
        array = _as_numeric_array(f"init {name!r}", value).astype(dtype, order="C")
    if not is_finite(array):
        raise NotFinite(f"init {name!r} holds {array[~np.isfinite(array)][0]}, but all values must be finite")
    return array


def _as_numeric_array(label: str, value: Any) -> Array:
    try:
        array = np.asarray(as_numpy(value))
    except ValueError:
        array = np.asarray(None)
    if array.dtype.kind not in "iuf" or np.ma.is_masked(value):
        raise ModelError(f"{label} is {reprlib.repr(value)}, but must be an array of real numbers")
    return array


def checked_keys(table: str, keys: Any) -> Keys:
    """Return a copy of keys of any shape, as int64. Keys of type uint64, such as hashes, keep their bits.

    Raises:
        ModelError: if they are not whole numbers.
    """
    array = _as_numeric_array(f"the list of keys for table {table!r}", keys)
    if array.size and array.dtype.kind == "f":
        raise ModelError(f"the keys for table {table!r} have the type {array.dtype}, but must be 64-bit integers")
    return array.astype(np.int64, order="C")


def parse_row_keys(rows: Any) -> dict[str, DistinctKeys]:
    """Return the distinct keys of each table in the argument `rows`.

    Raises:
        RequestError: if it does not map names to keys.
    """
    check_mapping("rows", rows, '{"table": keys}')
    return {name: DistinctKeys.of(checked_keys(name, keys)) for name, keys in rows.items()}


def check_mapping(label: str, value: Any, example: str) -> None:
    """Check that an argument maps names to values; raise `ModelError` if it does not."""
    if not isinstance(value, Mapping) or not all(isinstance(name, str) for name in value):
        raise ModelError(f"{label} is {reprlib.repr(value)}, but must be a dict with names, such as {example}")


def check_names(label: str, names: Collection[str], known: Collection[str]) -> None:
    """Check that the job has tensors or tables with these names; raise `ModelError` if it does not."""
    for name in names:
        if name not in known:
            hint = did_you_mean(name, known) or "."
            raise ModelError(f"the job has no {label} {name!r}{hint} It has: {', '.join(known) or 'none'}")


def write_gradient(
    gradient: Any, samples: Any, loss: Any, out: Mapping[str, Array], tables: Mapping[str, Table], dtype: np.dtype[Any]
) -> tuple[Gradient, dict[str, DistinctKeys]]:
    """Check the arguments of `push`, and copy them. The dense tensors go to `out`, multiplied by `samples`.

    Returns:
        The gradient, and the keys of its rows for every table.

    Raises:
        ModelError: if a name, a shape or a type is wrong, or a value is not finite.
    """
    if gradient is None:
        gradient = {name: np.zeros_like(view) for name, view in out.items()}
        samples = 0
        loss = 0.0
    elif not isinstance(samples, int | Integral) or not 1 <= int(samples) <= MAX_PROGRAM_SAMPLES:
        raise ModelError(
            f"samples is {samples!r}, but must be a whole number from 1 to {MAX_PROGRAM_SAMPLES:,}. If this rank has "
            "no data for the step, call push(None)"
        )
    # Convert to a Python int, because a numpy integer would promote the products to float64.
    samples = int(samples)
    loss = math.nan if loss is None else checked_loss(loss)
    if not isinstance(gradient, dict) or gradient.keys() != out.keys():
        _check_gradient_names(gradient, out, tables)
    rows = {}
    wanted = {}
    with np.errstate(over="ignore", invalid="ignore"):
        for name, view in out.items():
            values = _checked_gradient(name, gradient[name], view.shape, dtype)
            _check_finite(name, values, np.multiply(values, samples, out=view))
        for name, table in tables.items():
            pair = gradient.get(name, (NO_KEYS, np.empty((0, table.dim), dtype)))
            if not isinstance(pair, tuple | list) or len(pair) != 2:
                raise ModelError(f"{name!r} is a table, so its gradient must be a pair (keys, gradients)")
            keys = DistinctKeys.of(checked_keys(name, pair[0]))
            values = _checked_gradient(name, pair[1], (*keys.shape, table.dim), dtype)
            rows[name] = keys.gather(values, samples)
            wanted[name] = keys
            _check_finite(name, values, rows[name])
    return Gradient(loss, rows, samples, is_packed=True, is_gathered=True), wanted


def _check_gradient_names(gradient: Any, tensors: Collection[str], tables: Collection[str]) -> None:
    check_mapping("the gradient", gradient, '{"w": array}')
    check_names("tensor or table", gradient, dict.fromkeys([*tensors, *tables]))
    for name in tensors:
        if name not in gradient:
            raise ModelError(f"the gradient lacks {name!r}: it needs every tensor of init, with zeros if necessary")


def _checked_gradient(name: str, value: Any, shape: tuple[int, ...], dtype: np.dtype[Any]) -> Array:
    array = value if type(value) is np.ndarray else _as_numeric_array(f"gradient {name!r}", value)
    if not hasattr(value, "dtype"):
        # Convert Python numbers and lists silently, since they have no dtype of their own.
        array = array.astype(dtype)
    if array.shape != shape:
        raise ModelError(f"gradient {name!r} has the shape {array.shape}, but needs {shape}")
    if array.dtype != dtype:
        raise ModelError(
            f"gradient {name!r} has the type {array.dtype}, but θ has {dtype}: convert it with .astype('{dtype}'), or "
            "create the job with another dtype"
        )
    return array


def _check_finite(name: str, values: Array, scaled: Array) -> None:
    if is_finite(scaled):
        return
    wrong = values[~np.isfinite(values)]
    fault = f"holds {wrong[0]}" if wrong.size else "overflows when it is multiplied by samples"
    raise NotFinite(f"gradient {name!r} {fault}, so it was not pushed: check the data, or lower learning_rate")
