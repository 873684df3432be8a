"""Checks the size of messages before they are sent.

The receiver of a message that is too large ends the connection. The sender would reconnect and send the same message
again, so it has to fail the job instead.
"""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError, RequestError
from paramserver.wire.transport.bounds import check_fields
from paramserver.wire.transport.data_channel import MAX_BYTES

#: Bytes reserved for the messages that wrap the statistics.
_MARGIN = 4096

#: Advice for each kind of worker message that can be too large. The other kinds have a bounded size.
_ADVICE = {
    "initial": "the model has too many tensors, or their names are too long",
    "scores": "the model returns too many metrics, or their names are too long",
}


def check_size(message: pb.TrainRequest, nbytes: int) -> None:
    """Check a worker's message, whose total size is `nbytes`.

    Raises:
        RequestError: if it is too large.
    """
    kind = message.WhichOneof("kind") or ""
    if nbytes > MAX_BYTES:
        advice = f": {_ADVICE[kind]}" if kind in _ADVICE else ""
        raise RequestError(f"the worker's message {kind!r} takes {_mib(nbytes)}; {_mib(MAX_BYTES)} are allowed{advice}")
    if kind in ("shard_stats", *_ADVICE):
        check_fields(message)


def check_statistics(stats: pb.ShardStats | pb.DatasetStats, moments_nbytes: int) -> None:
    """Check the statistics of a shard or of all data, whose means and deviations take `moments_nbytes`.

    Raises:
        DataError: if they are too large to send. The message names the largest part.
    """
    if stats.ByteSize() + moments_nbytes <= MAX_BYTES - _MARGIN:
        return
    if isinstance(stats, pb.ShardStats):
        moments_nbytes += 8 * len(stats.counts)
    parts = [
        (moments_nbytes, "the means and deviations of the features take", "use fewer features"),
        (_length(stats.columns), "the names of the columns take", "use shorter names"),
        (_length(stats.names), f"the class names of the label {stats.label!r} take", "use shorter names"),
    ]
    for categories in stats.categories:
        name = (
            repr(stats.columns[categories.column]) if categories.column < len(stats.columns) else str(categories.column)
        )
        advice = f"leave the column out: ignore = [{name}]"
        parts.append((_length(categories.values), f"the categories of column {name} take", advice))
    nbytes, subject, advice = max(parts)
    raise DataError(f"{subject} {_mib(nbytes)}; {_mib(MAX_BYTES)} are allowed for all statistics of the data: {advice}")


def _length(strings: Iterable[str]) -> int:
    return sum(len(text.encode()) for text in strings)


def _mib(nbytes: int) -> str:
    return f"{nbytes / (1 << 20):.3g} MiB"
