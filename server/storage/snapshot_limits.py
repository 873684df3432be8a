"""Bounds every value in a snapshot from a peer. The rules follow from types, so they also cover future fields."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np
from google.protobuf.message import Message
from pydantic import BaseModel

from paramserver.snapshots.snapshot import Snapshot
from paramserver.system.mapped_files import Content, row_blocks
from paramserver.wire import limits
from paramserver.wire.errors import StateError
from paramserver.wire.statistics.message_size import check_statistics
from paramserver.wire.tensors.layout import Layout
from paramserver.wire.tensors.tensor_file import header_text

#: These fields may hold any number, even NaN. All other numbers are counts or times.
_UNBOUNDED_FIELDS = {"loss", "value", "best_loss", "best_losses", "test", "best_test", "denominator", "scale", "keys"}
_UNBOUNDED_FIELDS |= {"labels", "label_mean", "label_deviation", "weight", "features", "first_loss", "final_loss"}
_UNBOUNDED_FIELDS |= {"constant_loss"}
_UNBOUNDED_FIELDS |= {"first", "latest", "peak", "largest_theta", "early_loss"}

#: The schema of a job, `snapshot.parse` and `snapshot_transfer` check these fields.
_CHECKED_ELSEWHERE = {"job", "changes", "elapsed_s", "optimizer_state", "skips"}


def check_header(data: Content, partitions: int | None) -> None:
    """Check that a file is cheap to parse. `partitions` is the number of servers, if it is known.

    Raises:
        StateError: if it is not. A malformed header can raise any error.
    """
    _check_limit(int.from_bytes(data[:8], "little"), limits.MAX_SNAPSHOT_HEADER_BYTES, "bytes in its header")
    record = _parse_bounded_json(_parse_bounded_json(header_text(data))["__metadata__"]["snapshot"])
    _check_limit(len(json.dumps([record["job"], record["changes"]])), limits.MAX_JOB_CHARS, "characters in its job")
    _check_limit(len(record["validations"]), limits.MAX_ENTRIES, "validations")
    engine = record["engine"]
    if engine:
        engine = engine | {"shards": []}
    # Every status repeats most of this summary, so it must be small.
    summary = [record["platforms"], engine]
    _check_limit(len(json.dumps(summary)), limits.MAX_SUMMARY_BYTES, "characters in its summary")
    saved = record["job"].get("server", {}).get("servers", 1)
    if partitions not in (None, saved):
        raise StateError(f"it is for {saved!r:.20} servers, not for {partitions}")


def _parse_bounded_json(text: str) -> Any:
    _check_limit(sum(map(text.count, ",[{")), limits.MAX_SNAPSHOT_VALUES, "values in its header")
    return json.loads(text)


def check_values(snapshot: Snapshot) -> None:
    """Check every number, text, list and array of a snapshot.

    Raises:
        ParamserverError: with the place of the first value that is out of bounds.
    """
    _check(snapshot, ())
    if snapshot.stats is not None:
        _check_limit(snapshot.stats.features, int(limits.VALUE_LIMITS["ShardStats.features"]), "features")
        check_statistics(snapshot.stats, 0 if snapshot.moments is None else 2 * snapshot.moments.mean.nbytes)
    for column in (snapshot.history or {}).values():
        _check_limit(column.size, limits.MAX_HISTORY_POINTS, "points in its history")


def _check(value: Any, path: tuple[str, ...], is_count: bool = True) -> None:
    """Check a value. `path` has the names of the fields that lead to it."""
    place = ".".join(path)
    _check_limit(len(path), limits.MAX_SNAPSHOT_DEPTH, f"levels in {place}")
    # Only the total size of the data's statistics is limited, as in a worker's message.
    if "stats" not in path:
        _check_size(value, place)
    if isinstance(value, int | float):
        if is_count and not 0 <= value <= limits.MAX_COUNT:
            raise StateError(f"{place} is {value!r:.40}; a number from 0 to {limits.MAX_COUNT:,} is expected")
    elif isinstance(value, str):
        # Reject text that cannot be encoded as UTF-8, because no message could carry it.
        value.encode()
    elif isinstance(value, np.ndarray):
        if value.dtype.kind != "f" and value.size:
            # Check the magnitude, because rows inherited from an earlier job have negative versions.
            values = np.atleast_1d(value)
            for block in row_blocks(values):
                _check(max(int(values[block].max()), -int(values[block].min())), path, is_count)
    elif isinstance(value, Layout):
        _check(value.whole.tensors, path)
    elif isinstance(value, Mapping):
        _check([*value], path)
        _check([*value.values()], path, is_count)
    elif isinstance(value, Sequence):
        for item in value:
            _check(item, path, is_count)
    else:
        for name in _fields(value):
            if name not in _CHECKED_ELSEWHERE:
                _check(getattr(value, name), (*path, name), name not in _UNBOUNDED_FIELDS)


def _check_size(value: object, place: str) -> None:
    if isinstance(value, str):
        # Allow twice the usual length, because a name may have been appended to a reason.
        limit = limits.MAX_POSITION_CHARS if place.endswith(".position") else 2 * limits.MAX_TEXT_CHARS
        _check_limit(len(value), limit, f"characters in {place}")
    elif isinstance(value, Sequence):
        _check_limit(len(value), limits.MAX_ENTRIES, f"entries in {place}")
    elif isinstance(value, Message):
        _check_limit(value.ByteSize(), limits.MAX_SUMMARY_BYTES, f"bytes in {place}")


def _fields(value: object) -> Iterable[str]:
    if isinstance(value, Message):
        return value.DESCRIPTOR.fields_by_name
    if isinstance(value, BaseModel):
        return type(value).model_fields
    return [each.name for each in fields(value)] if is_dataclass(value) else ()


def _check_limit(count: int, limit: int, unit: str) -> None:
    if count > limit:
        raise StateError(f"it has {count:,} {unit}; {limit:,} are allowed")
