"""A snapshot and its file format: safetensors, which holds no code and which any safetensors library reads.

The tensors of θ keep their names, with the prefix `theta/`. The loss history, 40 bytes per point, is in the same file,
because it must always belong to the same version as θ.
"""

from __future__ import annotations

import json
import secrets
import struct
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import numpy as np
from google.protobuf.json_format import MessageToDict, ParseDict, ParseError
from pydantic import ValidationError
from safetensors import SafetensorError, safe_open
from safetensors.numpy import load

from paramserver.snapshots.engine_state import EngineState
from paramserver.snapshots.parameters import Contents, Frozen, Parameters, theta_by_name
from paramserver.system.linux.malloc import release_free_memory
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobError, StateError
from paramserver.wire.job.schema import Job, TrainSection
from paramserver.wire.limits import MAX_READABLE_HEADER_BYTES
from paramserver.wire.statistics.moments import Moments
from paramserver.wire.tensors.embeddings import Table, TableRows, concatenate_table_rows
from paramserver.wire.tensors.layout import Array, Layout, theta_sha256
from paramserver.wire.tensors.partitions import partition_layouts

#: Incremented whenever older releases can no longer read what this one writes.
FORMAT = 1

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
    #: The current policy, if it was switched.
    train: TrainSection | None = None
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
        """The job with its current policy."""
        return self.job if self.train is None else self.job.model_copy(update={"train": self.train})

    @property
    def erases_secret(self) -> bool:
        """Whether this is a private job that is done. No step is ever repeated then, so nothing needs its secret."""
        return self.job.privacy is not None and self.engine is not None and self.engine.phase == "done"

    @property
    def version(self) -> int:
        """The version of θ."""
        return 0 if self.engine is None else self.engine.version

    @property
    def finished_steps(self) -> int:
        """Number of steps that all shards have finished; -1 before the first parameters."""
        return -1 if self.engine is None or self.parameters is None else self.engine.finished_steps

    @property
    def theta_sha256(self) -> str:
        """Hash of the bits of θ, computed on every access; empty if there is no θ."""
        params = self.parameters
        if params is None:
            return ""
        return theta_sha256(theta_by_name(params.layout, params.theta, params.tables))

    def pieces(self, theta_hash: str) -> Iterator[memoryview]:
        """Yield the bytes of the file without copying arrays; `theta_hash` is the snapshot's `theta_sha256`.

        Raises:
            JobError: if the header would be too large to be read again.
        """
        arrays = self._arrays()
        record = self._record() | {"theta_sha256": theta_hash}
        header: dict[str, Any] = {"__metadata__": {"format": str(FORMAT), "snapshot": json.dumps(record)}}
        end = 0
        for name, array in arrays.items():
            start = end
            end = end + array.nbytes
            header[name] = {
                "dtype": _DTYPE_CODES[array.dtype.newbyteorder("<")],
                "shape": list(array.shape),
                "data_offsets": [start, end],
            }
        text = json.dumps(header).encode()
        # Spaces after the header align the data to 8 bytes.
        text += b" " * (-len(text) % 8)
        if len(text) > MAX_READABLE_HEADER_BYTES:
            raise JobError(
                f"the job's statistics and scores take {len(text) / 1e6:,.0f} MB, but a snapshot has room for "
                f"{MAX_READABLE_HEADER_BYTES / 1e6:,.0f} MB: use fewer columns, categories or metrics"
            )
        yield memoryview(struct.pack("<Q", len(text)) + text)
        for array in arrays.values():
            if array.size:
                yield memoryview(array.reshape(-1).data).cast("B")

    def _arrays(self) -> dict[str, Array]:
        # Arrays with elements of 8 bytes come first, so that every array is aligned.
        arrays = {f"history/{name}": column for name, column in (self.history or {}).items()}
        if self.moments is not None:
            arrays |= {"moments/mean": self.moments.mean, "moments/m2": self.moments.m2}
        if self.parameters is not None:
            params = self.parameters
            for name, contents in params.tables.items():
                arrays[f"table/{name}/keys"] = contents.keys
                if contents.touched is not None:
                    arrays[f"table/{name}/touched"] = contents.touched
                    arrays[f"table/{name}/removed"] = np.array([contents.removed], np.int64)
            bests = {
                key: best
                for key, best in (("best", params.best), ("former_best", params.former_best))
                if best is not None
            }
            for key, best in bests.items():
                for name, contents in best.tables.items():
                    arrays[f"{key}.table/{name}/keys"] = contents.keys
                    if contents.touched is not None:
                        arrays[f"{key}.table/{name}/touched"] = contents.touched
            for name, contents in params.tables.items():
                arrays[f"table/{name}/rows"] = contents.rows
                arrays |= {f"table/{name}/state/{part}": array for part, array in contents.state.items()}
            arrays |= {f"optimizer/{name}": array for name, array in params.optimizer_state.items()}
            arrays |= {f"theta/{name}": array for name, array in params.layout.views(params.theta).items()}
            for key, best in bests.items():
                arrays |= {f"{key}.table/{name}/rows": contents.rows for name, contents in best.tables.items()}
                arrays |= {f"{key}/{name}": array for name, array in params.layout.views(best.theta).items()}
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
            "train": None if self.train is None else self.train.non_defaults(),
            "engine": None if self.engine is None else self.engine.model_dump(mode="json"),
            "version": self.version,
            "layout": None if params is None else [[each.name, each.shape] for each in params.layout.whole.tensors],
            "start": 0 if params is None else params.layout.start,
            "tables": {name: [each.table.dim, each.table.scale, each.table.memory] for name, each in tables.items()},
            "best": 0 if params is None or params.best is None else params.best.version,
            "former_best": 0 if params is None or params.former_best is None else params.former_best.version,
            "stats": None if stats is None else MessageToDict(stats),
            "validations": [MessageToDict(validation) for validation in self.validations],
        }


def new_secret(job: Job) -> bytes:
    """Return fresh random bytes for the batches and the noise of a job; empty if it is not private."""
    return b"" if job.privacy is None else secrets.token_bytes(32)


def header_of(data: bytes) -> str:
    """Return the JSON at the start of a file. The library returns its metadata only for files on disk."""
    return data[8 : 8 + int.from_bytes(data[:8], "little")].decode()


def parse(data: bytes | memoryview) -> Snapshot:
    """Read an undamaged file. This takes twice its size in memory, if the caller keeps no reference to `data`.

    Raises:
        StateError: if it was written by a newer program, or is not a snapshot at all.
    """
    try:
        data = bytes(data)
        arrays = load(data)
        metadata = json.loads(header_of(data))["__metadata__"]
        written = int(metadata["format"])
    except (SafetensorError, AttributeError, *_PARSE_ERRORS) as error:
        raise StateError(f"not a snapshot: {error!r}") from None
    del data
    release_free_memory()
    if written > FORMAT:
        raise StateError(f"has format {written}, this program reads up to format {FORMAT}; use a newer one")
    try:
        snapshot = _from_record(json.loads(metadata["snapshot"]), arrays)
        if differing := array_signatures(arrays) ^ array_signatures(snapshot._arrays()):
            raise ValueError(f"the array {min(differing)[0]!r} does not fit the job")
    except JobError as error:
        raise StateError(
            f"this version of paramserver cannot read its job: {error}; start the version that wrote it, or a newer one"
        ) from None
    except ValidationError as error:
        # Report only the count if there are many errors: formatting thousands takes far more memory than the file.
        faults = error if error.error_count() <= 10 else f"{error.error_count():,} values are wrong"
        raise StateError(f"a snapshot that this program cannot read: {faults}") from None
    except _PARSE_ERRORS as error:
        raise StateError(f"a snapshot that this program cannot read: {error}") from error
    del arrays
    release_free_memory()
    return snapshot


def array_signatures(arrays: Mapping[str, Array]) -> set[tuple[str, str, tuple[int, ...]]]:
    """Return the name, type and shape of each array. A type that no snapshot has raises `KeyError`."""
    return {(name, _DTYPE_CODES[array.dtype], array.shape) for name, array in arrays.items()}


def read_metadata(file: Path) -> dict[str, Any]:
    """Return the job, its id and the engine's state in a snapshot, as JSON, without reading or checking its arrays.

    Raises:
        StateError: if the file is damaged.
    """
    try:
        with safe_open(file, "numpy") as opened:
            record = json.loads(opened.metadata()["snapshot"])
        return {key: record[key] for key in ("job_id", "job", "engine")}
    except (OSError, SafetensorError, *_PARSE_ERRORS) as error:
        raise StateError(f"{file} cannot be read: {error}") from None


def _from_record(record: dict[str, Any], arrays: Mapping[str, Array]) -> Snapshot:
    # Sort by name, because safetensors returns the arrays in arbitrary order.
    groups = defaultdict[str, dict[str, Array]](dict)
    for name in sorted(arrays):
        group, _, last = name.rpartition("/")
        groups[group][last] = arrays[name]
    job = Job.from_dict(record["job"])
    stats = ParseDict(record["stats"], pb.DatasetStats()) if record["stats"] else None
    moments = None
    if stats is not None and "moments/mean" in arrays:
        moments = Moments(stats.rows, arrays["moments/mean"], arrays["moments/m2"])
    parameters = None
    if record["layout"] is not None:
        whole = Layout(record["layout"], job.train.dtype)
        # If several parts have the same start, they are all empty.
        start = record["start"]
        layout = next(part for part in partition_layouts(whole, job) if part.start == start)

        def flat(prefix: str) -> Array:
            tensors = [arrays[f"{prefix}/{tensor.name}"] for tensor in layout.tensors]
            return np.concatenate([np.empty(0, layout.dtype), *tensors], axis=None, casting="no")

        def tables(prefix: str) -> dict[str, Contents]:
            return {
                name: _contents(Table(*described), groups[f"{prefix}/{name}"], groups[f"{prefix}/{name}/state"])
                for name, described in record["tables"].items()
            }

        def best(key: str) -> Frozen | None:
            return Frozen(int(record[key]), flat(key), tables(f"{key}.table")) if record[key] else None

        state = groups["optimizer"]
        parameters = Parameters(layout, flat("theta"), state, tables("table"), best("best"), best("former_best"))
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
        train=None if record["train"] is None else TrainSection.model_validate(record["train"]),
        submitted_by=record["submitted_by"],
        platforms=[tuple(map(str, each)) for each in record.get("platforms", ())],
    )


def _contents(table: Table, arrays: Mapping[str, Array], state: Mapping[str, Array]) -> Contents:
    removed = int(arrays["removed"].sum()) if "removed" in arrays else 0
    return Contents(table, arrays["keys"], arrays["rows"], state, arrays.get("touched"), removed)


def versions_compatible(follower_version: int, version: int, job: Job) -> bool:
    """Return whether a follower's version of θ is compatible with the coordinator's `version`.

    Followers keep no search state, so they are not told about the search's last version, which restores the best θ.
    """
    return follower_version == version or (job.optimizer.uses_line_search and follower_version == version - 1)


def whole_theta(snapshots: Sequence[Snapshot], best: bool) -> dict[str, Array]:
    """Return θ by tensor name from `newest_snapshots`, as `Client.pull` does."""
    stored = [each.parameters for each in snapshots if each.parameters is not None]
    best = best and all(each.best is not None for each in stored)
    parts = [each.best if best and each.best else Frozen(0, each.theta, dict(each.tables)) for each in stored]
    theta = stored[0].layout.whole.views(np.concatenate([part.theta for part in parts]))
    for name in parts[0].tables:
        shares = [part.tables[name] for part in parts]
        theta |= (
            concatenate_table_rows([TableRows(each.keys, each.rows, each.touched) for each in shares])
            .in_order()
            .tensors(name)
        )
    return theta
