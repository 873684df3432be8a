"""The format of a log segment.

A segment is a sequence of frames, each a header and a body. The header, little-endian, holds the segment's id (8 bytes,
also in its file name), the version of θ (uint64) that the update makes, the newest version known to be durable when the
frame was written (uint64), the lengths of the two parts of the body (uint64 each), the CRC-32 of the body and that of
the header (uint32 each). The body is JSON and the gradient's values.

The first frame opens the segment, and holds the settings that clients have changed. A frame without a body is a commit
record: it follows a synced group of gradients and precedes their acknowledgement. So a reader can tell a torn end from
lost data. Everything up to the last committed version must be readable; anything later was never acknowledged.
"""

from __future__ import annotations

import json
import re
import struct
import zlib
from collections.abc import Iterator, Sequence
from typing import BinaryIO, NamedTuple, Self

from paramserver.server.engine.events import GradientHeader
from paramserver.wire.job.schema import Changed

SEGMENT_ID_BYTES = 8

_HEADER = struct.Struct(f"<{SEGMENT_ID_BYTES}sQQQQI")
_CRC_BYTES = 4
HEADER_BYTES = _HEADER.size + _CRC_BYTES

#: Number of bytes read at a time when searching for the next frame after damaged bytes.
_CHUNK_BYTES = 1 << 16

_json = json.JSONEncoder(check_circular=False, separators=(",", ":")).encode

_NAME = re.compile(r"(?P<serial>\d{10})-(?P<job>[0-9a-f]{8})-(?P<base>\d{20})-(?P<segment_id>[0-9a-f]{16})\.log")


class SegmentName(NamedTuple):
    """The parts of a segment's file name. The names of one job sort in the order of the segments."""

    serial: int
    #: The job's tag, as in the names of its snapshots.
    job: str
    #: The version of θ that the first gradient is applied to.
    base: int
    #: Random, so that no other bytes are mistaken for a frame of this segment.
    segment_id: bytes

    @classmethod
    def parse(cls, name: str) -> Self | None:
        """Parse a file name; None if it is not a segment name."""
        match = _NAME.fullmatch(name)
        if match is None:
            return None
        return cls(int(match["serial"]), match["job"], int(match["base"]), bytes.fromhex(match["segment_id"]))

    def __str__(self) -> str:
        return f"{self.serial:010d}-{self.job}-{self.base:020d}-{self.segment_id.hex()}.log"


class Record(NamedTuple):
    """The one gradient that made `version`."""

    version: int
    #: Number of the update for schedules.
    step: int
    #: Seconds of training up to this update.
    elapsed_s: float
    header: GradientHeader
    #: Its values in consecutive pieces.
    values: Sequence[memoryview]
    #: Sum of squares of the whole gradient, if several servers share it and the update needed its norm.
    squares: float | None = None
    #: The gradient is multiplied by this, see `Apply.weight`.
    weight: float = 1.0

    @property
    def nbytes(self) -> int:
        """The length of the values."""
        return sum(piece.nbytes for piece in self.values)


class Frame(NamedTuple):
    """A frame whose header is undamaged."""

    version: int
    durable: int
    #: The JSON of the body; empty in a commit record, and if the body is damaged.
    head: bytes
    values: memoryview


def opening(name: SegmentName, changes: Changed, durable: int) -> list[bytes | memoryview]:
    """Return the pieces of a segment's first frame. Its gradients are applied with these `changes` to the job."""
    head = {"changes": changes}
    return _frame(name.segment_id, name.base, durable, json.dumps(head).encode(), ())


def encode(segment_id: bytes, record: Record, durable: int) -> list[bytes | memoryview]:
    """Return the pieces of a record's frame; the values are not copied."""
    # Omit the header's last field, `summed_with`: summed gradients occur only in sync rounds, which are not logged.
    head = _json([record.step, record.elapsed_s, record.squares, record.weight, *record.header[:-1]]).encode()
    return _frame(segment_id, record.version, durable, head, record.values)


def commit_record(segment_id: bytes, durable: int) -> bytes:
    """Return the frame that commits everything up to version `durable`."""
    return b"".join(_frame(segment_id, durable, durable, b"", ()))


def frames(file: BinaryIO, segment_id: bytes) -> Iterator[Frame]:
    """Yield the frames of a segment one at a time, including those after damaged bytes.

    Raises:
        OSError: if the file cannot be read.
    """
    position = 0
    while True:
        file.seek(position)
        header = file.read(HEADER_BYTES)
        if len(header) < HEADER_BYTES:
            return
        if not header.startswith(segment_id) or _header_crc(header[: _HEADER.size]) != header[_HEADER.size :]:
            position = _find(file, segment_id, position + 1)
            continue
        _, version, durable, head_bytes, value_bytes, body_crc = _HEADER.unpack_from(header)
        body = file.read(head_bytes + value_bytes)
        is_intact = len(body) == head_bytes + value_bytes and zlib.crc32(body) == body_crc
        yield Frame(version, durable, body[:head_bytes] if is_intact else b"", memoryview(body)[head_bytes:])
        # The header is undamaged, so the next frame begins after the body, even if the body is damaged.
        position += HEADER_BYTES + head_bytes + value_bytes


def _find(file: BinaryIO, segment_id: bytes, position: int) -> int:
    """Return the next position of the segment id, or the end of the file."""
    file.seek(position)
    window = b""
    while chunk := file.read(_CHUNK_BYTES):
        window += chunk
        if (offset := window.find(segment_id)) >= 0:
            return position + offset
        # Keep the tail of the window, because the id may span two chunks.
        searched = max(0, len(window) - len(segment_id) + 1)
        position = position + searched
        window = window[searched:]
    return position + len(window)


def read_record(frame: Frame) -> Record:
    """Return the record that an undamaged frame holds.

    Raises:
        ValueError: if this program cannot read it.
    """
    step, elapsed_s, squares, weight, *header = json.loads(frame.head)
    return Record(frame.version, step, elapsed_s, GradientHeader(*header), (frame.values,), squares, weight)


def _frame(
    segment_id: bytes, version: int, durable: int, head: bytes, values: Sequence[memoryview]
) -> list[bytes | memoryview]:
    # CRC-32 takes less than half the time of SHA-256, even with processor support.
    body_crc = zlib.crc32(head)
    length = 0
    for piece in values:
        body_crc = zlib.crc32(piece, body_crc)
        length += piece.nbytes
    header = _HEADER.pack(segment_id, version, durable, len(head), length, body_crc)
    return [header + _header_crc(header) + head, *values]


def _header_crc(header: bytes | memoryview) -> bytes:
    return zlib.crc32(header).to_bytes(_CRC_BYTES, "little")
