"""Divides a snapshot file into chunks for sending."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb

#: Maximum number of bytes in a chunk.
CHUNK_BYTES = 1 << 20


def chunks(snapshot: Snapshot, partition: int) -> Iterator[pb.SnapshotChunk]:
    """Yield the snapshot of one server. The last chunk has the checksum."""
    digest = hashlib.sha256()
    pending = bytearray()
    # Pass an empty θ hash: the transfer checksum already covers θ.
    for piece in snapshot.pieces(""):
        for start in range(0, piece.nbytes, CHUNK_BYTES):
            values = piece[start : start + CHUNK_BYTES]
            if len(pending) + values.nbytes > CHUNK_BYTES:
                yield pb.SnapshotChunk(partition=partition, payload=bytes(pending))
                pending.clear()
            digest.update(values)
            pending += values
    yield pb.SnapshotChunk(partition=partition, payload=bytes(pending), sha256=digest.digest())
