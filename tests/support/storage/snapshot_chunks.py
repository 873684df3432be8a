"""Takes a snapshot apart, and builds a message from its parts."""

from __future__ import annotations

import hashlib
import json
from typing import Any

from safetensors.numpy import load, save

from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.tensor_file import header_text
from paramserver.wire.versions import STATE_FORMAT


def taken_apart(snapshot: Snapshot) -> tuple[dict[str, Any], dict[str, Any]]:
    data = b"".join(snapshot.pieces(""))
    return json.loads(json.loads(header_text(data))["__metadata__"]["snapshot"]), load(data)


def as_chunk(record: dict[str, Any] | str, arrays: dict[str, Any]) -> pb.SnapshotChunk:
    data = save(
        arrays, {"format": str(STATE_FORMAT), "snapshot": record if isinstance(record, str) else json.dumps(record)}
    )
    return pb.SnapshotChunk(payload=data, sha256=hashlib.sha256(data).digest())
