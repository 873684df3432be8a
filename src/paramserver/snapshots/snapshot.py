"""A snapshot and its file format: safetensors, which holds no code and which any safetensors library reads.

The tensors of θ keep their names, with the prefix `theta/`. The loss history, 40 bytes per point, is in the same file,
because it must always belong to the same version as θ.
"""

from __future__ import annotations

import hashlib
import json
import secrets
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, Self

import numpy as np
from google.protobuf.json_format import MessageToDict, ParseDict, ParseError
from pydantic import ValidationError
from safetensors import SafetensorError, safe_open

from paramserver.snapshots.engine_state import EngineState
from paramserver.snapshots.parameters import Contents, Frozen, Parameters, Round, Skips, TableVersion, release
from paramserver.snapshots.table_files import whole_theta
from paramserver.system.mapped_files import Content, mapping_of, range_in
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobError, StateError, UnreadableFile
from paramserver.wire.job.program import model_metadata
from paramserver.wire.job.rounds import parts_per_step, round_size
from paramserver.wire.job.schema import Changed, Job
from paramserver.wire.job.states import Phase
from paramserver.wire.limits import MAX_READABLE_HEADER_BYTES
from paramserver.wire.migrations import check_not_script, upgrade_job
from paramserver.wire.statistics.moments import Moments
from paramserver.wire.tensors.embeddings import Table, initial_rows_metadata, tensor_names, versions_name
from paramserver.wire.tensors.layout import Array, Layout, StreamedTensor, theta_sha256
from paramserver.wire.tensors.partitions import partition_layouts
from paramserver.wire.tensors.tensor_file import Header, file_pieces, make_header, view_tensors
from paramserver.wire.versions import STATE_FORMAT, check_format, describe_writer, writer

_PARSE_ERRORS = ValueError, KeyError, TypeError, RecursionError, StopIteration, ParseError

_DTYPE_CODES = {np.dtype("<f4"): "F32", np.dtype("<f8"): "F64", np.dtype("<u8"): "U64", np.dtype("<i8"): "I64"}

#: The columns of the loss history, with their type codes in the modules `array` and `numpy`.
HISTORY_COLUMNS = {"step": "Q", "version": "Q", "loss": "d", "samples": "Q", "seconds": "d"}


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Everything that a job needs to continue after a restart. Its arrays never change."""

    job_id: str
    #: The job as submitted.
    job: Job
    #: None if the job starts from the beginning.
    engine: EngineState | None = None
    #: None before the first parameters.
    parameters: Parameters | None = None
    stats: pb.DatasetStats | None = None
    moments: Moments | None = None
    #: Columns of `History.columns`.
    history: Mapping[str, Array] | None = None
    validations: Sequence[pb.Validation] = ()
    #: The values that clients have set since the job was submitted.
    changes: Changed = field(default_factory=dict)
    #: User and host, as the client stated them; may be empty.
    submitted_by: str = ""
    #: The fields of each `Platform` that has computed θ.
    platforms: Sequence[Sequence[str]] = ()
    #: Seeds the batches and the noise of a private job. It is not written once `erases_secret`.
    secret: bytes = field(default=b"", repr=False)

    @classmethod
    def first(cls, job_id: str, job: Job, submitted_by: str = "") -> Self:
        """Return the state of a job that starts now."""
        return cls(job_id, job, submitted_by=submitted_by, secret=new_secret(job))

    @property
    def current_job(self) -> Job:
        """The job with its current settings."""
        return self.job.with_changes(self.changes)

    @property
    def erases_secret(self) -> bool:
        """Whether this is a private job that is done. No step is ever repeated then, so nothing needs its secret."""
        return self.job.privacy is not None and self.engine is not None and self.engine.phase is Phase.DONE

    @property
    def version(self) -> int:
        """The version of θ."""
        return 0 if self.engine is None else self.engine.version

    @property
    def finished_steps(self) -> int:
        """Number of steps that the job has finished; -1 before the first parameters."""
        return -1 if self.engine is None or self.parameters is None else self.engine.finished_steps

    @property
    def theta_sha256(self) -> str:
        """Hash of the bits of θ, computed on every access; empty if there is no θ."""
        params = self.parameters
        if params is None:
            return ""
        theta = dict[str, Array | StreamedTensor](params.layout.views(params.theta))
        for name, table in params.tables.items():
            columns = table.streamed_columns()
            names = zip((*tensor_names(name), versions_name(name)), ("keys", "rows", "touched"), strict=True)
            theta |= {tensor: columns[column] for tensor, column in names if column in columns}
        return theta_sha256(theta)

    @property
    def dense_sha256(self) -> str:
        """`theta_sha256` as a file records it: empty for a θ with tables, whose hash would double the cost."""
        return "" if self.parameters is None or self.parameters.tables else self.theta_sha256

    @property
    def fingerprint(self) -> bytes:
        """Tells the snapshots of one job in memory apart, without reading their arrays. Elapsed time is left out.

        The flat vectors change only with the version. A table can also change with a setting, so its revision counts.
        """
        record = self._record()
        if self.engine is not None:
            del record["engine"]["elapsed_s"]
        revisions = {name: (table.revision, table.count) for name, table in self._tables().items()}
        return hashlib.sha256(json.dumps([record, revisions]).encode()).digest()

    @property
    def file_bytes(self) -> int:
        """The size of `pieces` without a hash of θ; for the errors, see there."""
        return self._header(self._arrays(), "").file_bytes

    def pieces(self, theta_hash: str) -> Iterator[memoryview]:
        """Yield the bytes of the file, a few megabytes at a time; `theta_hash` is `dense_sha256` or empty.

        Raises:
            JobError: if the header would be too large to be read again.
            ParamserverError: if a table can no longer be read; see `TableVersion.sort`.
        """
        arrays = self._arrays()
        yield from file_pieces(self._header(arrays, theta_hash), arrays)

    def release(self) -> None:
        """Free what is kept so that the tables can be read; see `TableVersion.release`."""
        if self.parameters is not None:
            release(self.parameters.tables)

    def _header(self, arrays: Mapping[str, Array | StreamedTensor], theta_hash: str) -> Header:
        record = self._record() | {"theta_sha256": theta_hash}
        metadata = {"format": str(STATE_FORMAT), "written_by": writer(), "snapshot": json.dumps(record)}
        header = make_header(arrays, metadata)
        if len(header.data) > MAX_READABLE_HEADER_BYTES:
            raise JobError(
                f"the job's statistics and scores take {len(header.data) / 1e6:,.0f} MB, but a snapshot has room for "
                f"{MAX_READABLE_HEADER_BYTES / 1e6:,.0f} MB: use fewer columns, categories or metrics"
            )
        return header

    def _bests(self) -> dict[str, Frozen]:
        params = self.parameters
        bests = {} if params is None else {"best": params.best, "former_best": params.former_best}
        return {key: best for key, best in bests.items() if best is not None}

    def _tables(self) -> dict[str, TableVersion]:
        """Return all versions of all tables, by the prefix of their arrays in the file."""
        params = self.parameters
        copies = {} if params is None else {"table": params.tables, "round.table": params.round_rows}
        copies |= {f"{key}.table": best.tables for key, best in self._bests().items()}
        return {f"{key}/{name}": contents for key, tables in copies.items() for name, contents in tables.items()}

    def _arrays(self) -> dict[str, Array | StreamedTensor]:
        arrays: dict[str, Array | StreamedTensor]
        arrays = {f"history/{name}": column for name, column in (self.history or {}).items()}
        if self.moments is not None:
            arrays |= {"moments/mean": self.moments.mean, "moments/m2": self.moments.m2}
        if (params := self.parameters) is None:
            return arrays
        for prefix, contents in self._tables().items():
            arrays |= {f"{prefix}/{column}": values for column, values in contents.streamed_columns().items()}
        for name, contents in params.tables.items():
            if "touched" in contents.specs:
                arrays[f"table/{name}/removed"] = np.array([contents.removed], np.int64)
        arrays |= {f"optimizer/{name}": array for name, array in params.optimizer_state.items()}
        for key, theta in {"theta": params.theta, **{key: best.theta for key, best in self._bests().items()}}.items():
            arrays |= {f"{key}/{name}": array for name, array in params.layout.views(theta).items()}
        return arrays

    def _record(self) -> dict[str, Any]:
        params = self.parameters
        stats = self.stats
        tables = {} if params is None else params.tables
        return {
            "job_id": self.job_id,
            "submitted_by": self.submitted_by,
            "platforms": self.platforms,
            "secret": "" if self.erases_secret else self.secret.hex(),
            "job": json.loads(self.job.to_json()),
            "changes": self.changes,
            "engine": None if self.engine is None else self.engine.model_dump(mode="json"),
            "version": self.version,
            "layout": None if params is None else [[each.name, each.shape] for each in params.layout.whole.tensors],
            "start": 0 if params is None else params.layout.start,
            "tables": {name: [each.table.dim, each.table.scale, each.table.memory] for name, each in tables.items()},
            "best": 0 if params is None or params.best is None else params.best.version,
            "former_best": 0 if params is None or params.former_best is None else params.former_best.version,
            "earlier_updates": 0 if params is None else params.earlier_updates,
            "round": Round() if params is None else params.round,
            "skips": Skips() if params is None else params.skips,
            "stats": None if stats is None else MessageToDict(stats),
            "validations": [MessageToDict(validation) for validation in self.validations],
        }


def new_secret(job: Job) -> bytes:
    """Return fresh random bytes for the batches and the noise of a job; empty if it is not private."""
    return b"" if job.privacy is None else secrets.token_bytes(32)


def parse(content: Content) -> Snapshot:
    """Read an undamaged file. The parameters of the result are views of `content`.

    Raises:
        StateError: if it has another format, or is not a snapshot at all.
    """
    try:
        arrays, metadata = view_tensors(content)
        written = int(metadata["format"])
    except _PARSE_ERRORS as error:
        raise StateError(f"not a snapshot: {error!r}") from None
    written_by = metadata.get("written_by")
    # A snapshot has its own number, because it also travels between clients and servers.
    check_format("the file", "state", written, written_by)
    try:
        record = json.loads(metadata["snapshot"])
        check_not_script("it", record["job"], written)
        snapshot = _from_record(record, arrays)
        if differing := array_signatures(arrays) ^ array_signatures(snapshot._arrays()):
            raise ValueError(f"the array {min(differing)[0]!r} does not fit the job")
    except JobError as error:
        raise StateError(
            f"this version of paramserver cannot read its job: {error}; start {describe_writer(written_by)}, or a "
            "newer one"
        ) from None
    except ValidationError as error:
        # Report only the count if there are many errors: formatting thousands takes far more memory than the file.
        faults = error if error.error_count() <= 10 else f"{error.error_count():,} values are wrong"
        raise StateError(f"a snapshot that this version cannot read: {faults}") from None
    except _PARSE_ERRORS as error:
        raise StateError(f"a snapshot that this version cannot read: {error}") from error
    return snapshot


def array_signatures(arrays: Mapping[str, Array | StreamedTensor]) -> set[tuple[str, str, tuple[int, ...]]]:
    """Return the name, type and shape of each array. A type that no snapshot has raises `KeyError`."""
    return {(name, _DTYPE_CODES[array.dtype], array.shape) for name, array in arrays.items()}


def read_metadata(file: Path) -> dict[str, Any]:
    """Return the job, its id, its changes and the engine's state as JSON, without reading the snapshot's arrays.

    Raises:
        UnreadableFile: if the file cannot be read.
        StateError: if it is damaged.
    """
    try:
        # safetensors reports every failure to open a file as a missing file.
        file.open("rb").close()
        with safe_open(file, "numpy") as opened:
            record = json.loads(opened.metadata()["snapshot"])
        return {key: record[key] for key in ("job_id", "job", "changes", "engine")}
    except OSError as error:
        raise UnreadableFile.of(file, error) from None
    except (SafetensorError, *_PARSE_ERRORS) as error:
        raise StateError(f"{file} cannot be read: {error}") from None


def _from_record(record: dict[str, Any], arrays: Mapping[str, Array]) -> Snapshot:
    groups = defaultdict[str, dict[str, Array]](dict)
    for name in sorted(arrays):
        group, _, last = name.rpartition("/")
        groups[group][last] = arrays[name]
    job = Job.from_dict(upgrade_job(record["job"]))
    stats = ParseDict(record["stats"], pb.DatasetStats()) if record["stats"] else None
    moments = None
    if stats is not None and "moments/mean" in arrays:
        # Copy them, because they last as long as the job, and a view would keep the whole file.
        moments = Moments(stats.rows, arrays["moments/mean"].copy(), arrays["moments/m2"].copy())
    parameters = None
    if record["layout"] is not None:
        whole = Layout(record["layout"], job.train.dtype)
        # If several parts have the same start, they are all empty.
        start = record["start"]
        layout = next(part for part in partition_layouts(whole, job) if part.start == start)

        def flat(prefix: str) -> Array:
            return _joined([arrays[f"{prefix}/{tensor.name}"] for tensor in layout.tensors], layout.dtype)

        def tables(prefix: str) -> dict[str, Contents]:
            return {
                name: _contents(Table(*described), groups[f"{prefix}/{name}"], groups[f"{prefix}/{name}/state"])
                for name, described in record["tables"].items()
            }

        def best(key: str) -> Frozen | None:
            return Frozen(int(record[key]), flat(key), tables(f"{key}.table")) if record[key] else None

        state = groups["optimizer"]
        earlier_updates = int(record["earlier_updates"])
        last_round = _round_of(record.get("round", Round()), round_size(job))
        parameters = Parameters(
            layout,
            flat("theta"),
            state,
            tables("table"),
            best("best"),
            best("former_best"),
            earlier_updates,
            last_round,
            tables("round.table") if parts_per_step(job, last_round.size, has_tables=True) > 1 else {},
            _skips_of(record.get("skips", Skips()), len(whole.tensors) + len(record["tables"]), record["version"]),
        )
    return Snapshot(
        job_id=record["job_id"],
        job=job,
        secret=bytes.fromhex(record["secret"]),
        engine=None if record["engine"] is None else EngineState.model_validate(record["engine"]),
        parameters=parameters,
        stats=stats,
        moments=moments,
        history=groups["history"],
        validations=[ParseDict(each, pb.Validation()) for each in record["validations"]],
        changes=dict(record["changes"]),
        submitted_by=record["submitted_by"],
        platforms=[tuple(map(str, each)) for each in record["platforms"]],
    )


def _round_of(fields: Sequence[Any], usual_size: int) -> Round:
    """Return a stored round. A job that began before there were rounds has the size 1."""
    size, examples, shards, arrived, scale, delay = fields
    examples = tuple(None if each is None else float(each) for each in examples)
    if size not in (1, usual_size) or len(examples) not in (0, size) or not {*shards} <= {*range(len(examples))}:
        raise ValueError("its round does not fit the job")
    return Round(int(size), examples, tuple(map(int, shards)), float(arrived), float(scale), int(delay))


def _skips_of(fields: Sequence[Any], size: int, version: int) -> Skips:
    counts, missing = (tuple(map(int, each)) for each in fields)
    fits = len(counts) in (0, size) and all(0 <= each < size for each in missing)
    if not (fits and all(0 <= each <= version for each in counts)):
        raise ValueError("its skipped tensors do not fit the job")
    return Skips(counts, missing)


def _joined(tensors: Sequence[Array], dtype: np.dtype[Any]) -> Array:
    """Return tensors as one flat vector. It is a view if they follow each other in a mapped file, as ours do."""
    filled = [tensor for tensor in tensors if tensor.size]
    mapping = mapping_of(filled[0]) if filled else None
    if mapping is not None and all(tensor.dtype == dtype and mapping_of(tensor) is mapping for tensor in tensors):
        ranges = [range_in(mapping, tensor) for tensor in filled]
        if all(earlier[1] == later[0] for earlier, later in pairwise(ranges)):
            return np.frombuffer(mapping, dtype, sum(tensor.size for tensor in filled), ranges[0][0])
    return np.concatenate([np.empty(0, dtype), *tensors], axis=None, casting="no")


def _contents(table: Table, arrays: Mapping[str, Array], state: Mapping[str, Array]) -> Contents:
    removed = int(arrays["removed"].sum()) if "removed" in arrays else 0
    return Contents(table, arrays["keys"], arrays["rows"], state, arrays.get("touched"), removed)


def versions_compatible(follower_version: int, version: int, job: Job) -> bool:
    """Return whether a follower's version of θ is compatible with the coordinator's `version`.

    Followers keep no search state, so they are not told about the search's last version, which restores the best θ.
    """
    return follower_version == version or (job.optimizer.uses_line_search and follower_version == version - 1)


def theta_of(snapshots: Sequence[Snapshot], best: bool, path: Path | None = None) -> dict[str, Array]:
    """Return θ by tensor name from `newest_snapshots`; see `whole_theta`."""
    stored = [each.parameters for each in snapshots if each.parameters is not None]
    best = best and all(each.best is not None for each in stored)
    parts = [each.best if best and each.best else Frozen(0, each.theta, each.tables) for each in stored]
    job = snapshots[0].job
    tables = {name: contents.table for name, contents in stored[0].tables.items()}
    metadata = None if job.program is None else initial_rows_metadata(tables, job.train.seed) | model_metadata(job)
    return whole_theta(stored[0].layout.whole, parts, path, metadata)
