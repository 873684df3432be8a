"""Encodes and decodes messages of the training stream with as few copies of tensors as possible.

The format is ordinary protobuf. Protobuf's own code would copy a tensor into the message, and again into the encoded
bytes. Here protobuf encodes the header only, and the tensor follows as field 15. For gRPC both are joined (one copy);
a data channel sends one after the other (no copy). A received tensor is a view of the received bytes (no copy).
"""

from __future__ import annotations

from functools import lru_cache
from threading import Lock
from typing import NamedTuple, TypeVar

import numpy as np
from google.protobuf.message import DecodeError

from paramserver.v1.paramserver_pb2 import TrainRequest, TrainResponse
from paramserver.wire.errors import ProtocolError
from paramserver.wire.transport.bounds import SMALL_BYTES, check_encoding, read_varint

#: Tag byte of `payload`: field 15, wire type 2 (length-delimited).
_PAYLOAD_TAG = 0x7A
_PAYLOAD_TAG_BYTE = bytes([_PAYLOAD_TAG])
_LENGTH_DELIMITED = 2

#: In bytes. numpy is several times slower on unaligned values.
_ALIGNMENT = 8
#: Minimum size of a payload that is aligned by a filler.
_MIN_ALIGNED_BYTES = 1024
#: Payloads of at least this size are kept apart from their header. Smaller ones are cheaper to copy.
_MIN_SPLIT_BYTES = 1 << 16
#: The `filler` field (14, wire type 2) for each gap of 0, 1, 2, … bytes. Some are `_ALIGNMENT` bytes longer.
_FILLERS = [b"", *(bytes([0x72, n]) + bytes(n) for n in (7, 8, 1, 2, 3, 4, 5))]

M = TypeVar("M", TrainRequest, TrainResponse)


class SplitMessage:
    """An encoded message whose payload is still in the array that it came from."""

    __slots__ = ("__weakref__", "_whole", "head", "lock", "payload")

    def __init__(self, head: bytes, payload: memoryview) -> None:
        #: The encoded message without the payload.
        self.head = head
        #: Any thread other than the array's owner must hold `lock` to read this.
        self.payload = payload
        self.lock = Lock()
        self._whole = b""

    def __len__(self) -> int:
        return len(self.head) + len(self.payload)

    def whole(self) -> bytes:
        """Return the message with a copy of the payload, which is made once. The array may change from then on."""
        with self.lock:
            if not self._whole:
                self._whole = self.head + self.payload
                self.payload = memoryview(self._whole)[len(self.head) :]
            return self._whole


#: An encoded message to send.
Message = bytes | SplitMessage


class InPlaceMessage(NamedTuple):
    """A received message whose payload was written directly to its destination."""

    header: bytes
    payload: memoryview


#: An encoded message as it was received.
Data = bytes | memoryview | InPlaceMessage


def whole(message: Message) -> bytes:
    """Return a message as bytes."""
    return message.whole() if isinstance(message, SplitMessage) else message


def frame(header: TrainRequest | TrainResponse, payload: np.ndarray | None = None, prefix: bytes = b"") -> Message:
    """Encode a message with `payload` (C-contiguous, little-endian) as its field 15, without a copy if it is large.

    In that field, `prefix` comes before the payload.
    """
    head = header.SerializeToString()
    size = 0 if payload is None else len(prefix) + payload.nbytes
    if payload is None or not size:
        return head
    length = _varint(size)
    if size >= _MIN_ALIGNED_BYTES:
        head += _FILLERS[-(len(head) + 1 + len(length)) % _ALIGNMENT]
    head += _PAYLOAD_TAG_BYTE + length + prefix
    return SplitMessage(head, payload.data.cast("B")) if size >= _MIN_SPLIT_BYTES else b"".join((head, payload.data))


def encode(header: TrainRequest | TrainResponse, payload: np.ndarray | None = None) -> bytes:
    """Encode a message with `payload` as its field 15, as bytes."""
    if payload is None:
        return header.SerializeToString()
    return whole(frame(header, payload))


def decode_worker_message(data: Data) -> tuple[TrainRequest, memoryview]:
    """Decode a message from a worker; the payload is a view of `data`."""
    return _decode(data, TrainRequest)


def decode_server_message(data: Data) -> tuple[TrainResponse, memoryview]:
    """Decode a message from the server; the payload is a view of `data`."""
    return _decode(data, TrainResponse)


def find_payload(beginning: memoryview, size: int) -> tuple[int, int] | None:
    """Return where the payload field and its content start in a message of `size` bytes, given its beginning."""
    try:
        return _find_payload(beginning, size)
    except (DecodeError, IndexError):
        return None


def _decode(data: Data, kind: type[M]) -> tuple[M, memoryview]:
    try:
        if isinstance(data, InPlaceMessage):
            return kind.FromString(data.header), data.payload
        span = _find_payload(data, len(data))
        head = bytes(data[: span[0]] if span else data)
        if kind is TrainRequest and len(head) > SMALL_BYTES:
            check_encoding(head, kind)
        message = kind.FromString(head)
        if span:
            return message, memoryview(data)[span[1] :]
    except (DecodeError, IndexError) as error:
        raise ProtocolError(f"a message of {len(data)} bytes is not a {kind.__name__}: {error}") from None
    payload = memoryview(message.payload)
    message.ClearField("payload")
    return message, payload


def _find_payload(data: bytes | memoryview, size: int) -> tuple[int, int] | None:
    """Return where the payload field and its content start, if it is the last field; else None."""
    position = 0
    # A header and a filler may come first.
    for _ in range(3):
        if position >= size:
            break
        tag = data[position]
        # These messages have only one-byte tags and length-delimited fields. Protobuf decodes anything else.
        if tag & 0x87 != _LENGTH_DELIMITED:
            return None
        length = data[position + 1]
        start = position + 2
        if length > 0x7F:
            length, start = read_varint(data, position + 1)
            if start > position + 6:
                raise DecodeError("a length has more than five bytes")
        if tag == _PAYLOAD_TAG:
            return (position, start) if start + length == size else None
        position = start + length
    return None


@lru_cache(maxsize=64)
def _varint(value: int) -> bytes:
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)
