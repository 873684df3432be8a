"""The earlier model that a job starts from, see `task.start`.

The new data is encoded like the earlier data, so every parameter keeps its meaning. Only sparse data can bring new
features.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from paramserver.models.built_in import BUILT_IN
from paramserver.models.embeddings import declared_tables
from paramserver.models.files.saved_files import DATA_FILE, JOB_FILE, SCALING_FILE, THETA_FILE
from paramserver.models.framework_model import reads_examples
from paramserver.models.loading.access import Access
from paramserver.models.loading.session_objects import PREFIX
from paramserver.models.model import Model, Params
from paramserver.tabular.encoding import Encoding
from paramserver.tabular.linear_units import has_linear_shapes, to_training_units
from paramserver.tabular.models.sparse import ClickModel
from paramserver.tabular.saved_model import read_description, read_tensors, read_theta
from paramserver.tabular.shards.warm_start_statistics import adopt_categories, adopt_labels, with_earlier_scaling
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError, ModelError, RequestError, how_to_set
from paramserver.wire.job.schema import Job, named_arrays
from paramserver.wire.statistics.moments import Moments
from paramserver.wire.tensors.embeddings import Keys, Table, check_versions, is_ascending, tensor_names, versions_name
from paramserver.wire.tensors.key_advice import key_advice
from paramserver.wire.tensors.layout import Array
from paramserver.wire.versions import FORMAT_FILE

#: The file that passes the arrays of `start` to local worker processes.
START_FILE = "start-arrays.safetensors"
#: The tensors of built-in models that have a row for each feature.
_FEATURE_TENSORS = frozenset({"w", "w0"})


class WarmStart(NamedTuple):
    """What a job starts from."""

    #: The value of `task.start`; empty if the user has given the parameters as arrays.
    name: str
    #: The job that trained the parameters, and the encoding of its data; None for parameters that belong to no run.
    job: Job | None
    encoding: Encoding | None
    #: Reads the parameters. They may be large, so workers keep them only while they need them.
    read: Callable[[], Mapping[str, Array]]

    @property
    def stats(self) -> pb.DatasetStats | None:
        """The statistics of the earlier data; None for parameters that belong to no run."""
        return None if self.encoding is None else self.encoding.stats

    def add_to(self, stats: pb.ShardStats, moments: Moments | None, model: Model) -> Moments | None:
        """Copy the encoding of the earlier data into a shard's statistics, and return the shard's adjusted moments.

        Raises:
            DataError: if the data has different columns or a different kind of label.
            ModelError: if the data has classes or categories that the earlier model has no parameters for.
        """
        if self.encoding is None:
            return moments
        earlier = self.encoding.stats
        scaling = self.encoding.scaling
        if not stats.sparse and stats.features != earlier.features:
            raise DataError(f"the data has {stats.features} features, but the earlier data has {earlier.features}")
        if new := [*adopt_labels(stats, earlier, model), *adopt_categories(stats, earlier)]:
            more = ", …" if len(new) > 3 else ""
            raise ModelError(
                f"{self} does not know {', '.join(new[:3])}{more}, and has no parameters for new "
                "classes or categories: spell them as in the earlier data, leave out the rows that have them, or train "
                "a new model without start"
            )
        stats.features = max(stats.features, earlier.features)
        # Only dense features are centred, and the new data must be treated like the earlier data.
        stats.sparse = earlier.sparse
        if moments is None or scaling is None:
            return moments
        del stats.counts[:]
        return with_earlier_scaling(moments, stats.rows, scaling)

    def parameters(
        self, job: Job, model: Model, stats: pb.DatasetStats, moments: Moments | None, initial: Params
    ) -> Params:
        """Return the parameters that training begins with. For embedding tables, see `TableRows.tensors`.

        These are the earlier model's parameters. New features of sparse data keep their initial parameters.

        Args:
            job: the job that starts from them.
            model: its model.
            stats: the statistics of its data.
            moments: the moments of their features, if the job needs them.
            initial: its initial parameters outside the tables.

        Raises:
            ModelError: if they cannot be read, or belong to another model.
        """
        encoding = Encoding.from_moments(job.data, stats, moments)
        try:
            start = self.read()
        except (OSError, RequestError) as error:
            raise ModelError(f"{self}: {error}") from None
        if not start:
            # Only the encoding is known.
            return initial
        if self.job is None:
            start = {name: _coerce_shape(values, initial.get(name, values).shape) for name, values in start.items()}
        # Parameters that belong to no run are assumed to fit this job's data.
        trained_by = (job, encoding) if self.job is None or self.encoding is None else (self.job, self.encoding)
        if has_linear_shapes(start, trained_by[1]):
            start = to_training_units(*trained_by, start)
        declared = declared_tables(model, learns=True)
        # A PyTorch module has its tables among its initial parameters, except those on the meta device.
        tables = {name: table for name, table in declared.items() if name not in initial}
        table_tensors = {tensor for table in tables for tensor in tensor_names(table)}
        if reads_examples(model):
            start = _for_module(start, initial, tables)
        if isinstance(model, ClickModel):
            start = model.start_from(start, initial, has_same_columns=self.job is not None)
        if job.task.use in BUILT_IN and encoding.features > trained_by[1].features:
            start = _with_new_features(start, initial)
        theta = {
            name: start[name] if name in declared else start[name].astype(values.dtype, order="C")
            for name, values in initial.items()
            if name in start and start[name].shape == values.shape
        }
        if len(theta) < len(initial) or start.keys() - map(versions_name, tables) != theta.keys() | table_tensors:
            raise ModelError(
                f"{self} has the parameters {_format_shapes(start)}, but this model and its data need "
                + ", ".join([_format_shapes(initial), *sorted(table_tensors)])
                + (". Only theta.safetensors has the tables of a run" if tables and self.name.endswith(".npz") else "")
            )
        for name, table in tables.items():
            keys, rows = tensor_names(name)
            theta[keys] = start[keys]
            theta[rows] = self._checked_rows(name, table, start[keys], start[rows])
            if (versions := start.get(versions_name(name))) is not None:
                check_versions(str(self), name, start[keys], versions)
                theta[versions_name(name)] = versions
        return theta

    def _checked_rows(self, name: str, table: Table, keys: Keys, rows: Array) -> Array:
        """Return the rows of a table as they are. They may not fit in memory, so they are adapted while being sent."""
        dim_without_memory = table.dim - table.memory
        allowed = {table.dim, dim_without_memory}
        if self.job is not None:
            allowed = {table.dim if self.job.train.uses_local_steps else dim_without_memory}
        if keys.dtype != np.int64:
            raise ModelError(f"{self}: table {name!r} has {keys.dtype} keys, not int64. {key_advice(name, keys)}")
        if rows.shape not in [(keys.size, dim) for dim in allowed] or not is_ascending(keys):
            raise ModelError(
                f"{self}: table {name!r} has keys of shape {keys.shape} and rows of shape {rows.shape}; "
                f"ascending keys (n,) and rows (n, {' or '.join(map(str, sorted(allowed)))}) are expected"
            )
        return rows

    def __str__(self) -> str:
        if not self.name:
            return "start"
        # Hide the internal name of an in-memory object, which means nothing to the user.
        return "the earlier model" if self.name.startswith(PREFIX) else f"task.start = {self.name!r}"


def open_start(job: Job, access: Access) -> WarmStart:
    """Open what a job starts from: a saved model, a run directory, a file of parameters, or arrays.

    Raises:
        ModelError: if there is no model, it is damaged, or the job scales or hashes its data differently.
    """
    name = job.task.start
    in_memory: Any = name if isinstance(name, dict) else access.objects.get(name)
    if isinstance(name, dict) or isinstance(in_memory, dict):
        return WarmStart("", None, None, partial(named_arrays, in_memory))
    if in_memory is not None:
        start = WarmStart(name, in_memory.job, in_memory.encoding, lambda: in_memory.theta)
    else:
        try:
            path = access.data_path(name)
            for file in (
                (path if path.is_dir() else path.parent) / each
                for each in (FORMAT_FILE, JOB_FILE, DATA_FILE, SCALING_FILE, THETA_FILE)
            ):
                # Check access to each file separately, because it may be a symlink to somewhere else.
                if os.path.lexists(file):
                    access.data_path(str(file.absolute()))
            start = open_start_at(name, path)
        except RequestError as error:
            raise ModelError(f"task.start = {name!r}: {error}") from None
    if start.job is not None and start.job.data.standardize != job.data.standardize:
        same = how_to_set("data.standardize", start.job.data.standardize)
        raise ModelError(f"{start} was trained with other scaling: set {same}")
    # A matrix factorization always hashes both of its columns, however the job names them.
    if start.job is not None and _hash_of(start.job) != _hash_of(job) and job.task.use != "matrix_factorization":
        raise ModelError(
            f"{start} was trained with hash = {start.job.data.hash}, so its parameters do not fit hash = "
            f"{job.data.hash}: hash the same columns in the same order, or train a new model without start"
        )
    return start


def _hash_of(job: Job) -> list[str]:
    """Return `data.hash` for a comparison. Its order matters to a module, but not to the built-in models."""
    return sorted({*job.data.hash}) if job.task.use in BUILT_IN else job.data.hash


def open_start_at(name: str, path: Path) -> WarmStart:
    """Open a saved model, a run directory or a file of parameters; `name` is the value of `task.start`.

    Raises:
        RequestError: if there is no model, or it is damaged.
    """
    if path.is_dir():
        return WarmStart(name, *read_description(path), partial(read_theta, path))
    if not path.exists():
        raise RequestError(f"no such file or directory: {path}")
    # A file in a run directory comes with the encoding of the run.
    job, encoding = read_description(path.parent) if (path.parent / DATA_FILE).exists() else (None, None)
    return WarmStart("" if path.name == START_FILE else name, job, encoding, partial(read_tensors, path))


def _coerce_shape(values: Array, shape: tuple[int, ...]) -> Array:
    """Return a number repeated to a shape, or an array with axes of length 1 added or removed; else the values."""
    if not values.ndim:
        return np.full(shape, values)
    return values.reshape(shape) if values.squeeze().shape == tuple(size for size in shape if size != 1) else values


def _for_module(start: Mapping[str, Array], initial: Params, tables: Mapping[str, Table]) -> Mapping[str, Array]:
    """Return the tensors that a module trains. If a whole weight is given for one of `tables`, it fills that table."""
    needed = {*initial, *map(versions_name, tables), *(tensor for name in tables for tensor in tensor_names(name))}
    kept = {name: values for name, values in start.items() if name in needed}
    for name in start.keys() & tables.keys():
        keys, rows = tensor_names(name)
        kept |= {keys: np.arange(len(np.atleast_1d(start[name]))), rows: start[name]}
    return kept


def _with_new_features(start: Mapping[str, Array], initial: Params) -> Mapping[str, Array]:
    """Return the earlier parameters of a built-in model, with initial weights for the features after the last one."""
    grown = dict(start)
    for name in start.keys() & initial.keys() & _FEATURE_TENSORS:
        if start[name].shape[1:] == initial[name].shape[1:]:
            grown[name] = np.concatenate([start[name], initial[name][len(start[name]) :]])
    return grown


def _format_shapes(theta: Mapping[str, Array]) -> str:
    return ", ".join(f"{name} {values.shape}" for name, values in sorted(theta.items()))
