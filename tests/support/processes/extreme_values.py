"""Makes variants of a message from its descriptor: each has an extreme value in one field, at any depth."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any

from google.protobuf.descriptor import FieldDescriptor as Field
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from paramserver.wire.transport.bounds import bounds_of

#: Nearly the largest message that gRPC lets through.
HUGE = 15_000_000

_FLOATS = math.nan, math.inf, -math.inf, -1.0, 0.0, 5e-324, 3e38
_NUMBERS: dict[int, tuple[float, ...]] = {
    Field.CPPTYPE_BOOL: (False, True),
    Field.CPPTYPE_ENUM: (-(2**31), 2**31 - 1),
    Field.CPPTYPE_INT32: (-(2**31), 2**31 - 1),
    Field.CPPTYPE_INT64: (-(2**63), 2**63 - 1),
    Field.CPPTYPE_UINT32: (0, 2**32 - 1),
    Field.CPPTYPE_UINT64: (0, 2**64 - 1),
    Field.CPPTYPE_FLOAT: _FLOATS,
    Field.CPPTYPE_DOUBLE: (*_FLOATS[:-1], 1.7e308),
}


def _values(field: Any) -> list[Any]:
    """Return the extremes of a field's type, and the largest value that the server lets in."""
    bounds = bounds_of(field)
    if field.cpp_type != Field.CPPTYPE_STRING:
        numbers = _NUMBERS[field.cpp_type]
        return [*numbers, *([bounds.largest] if bounds.largest and bounds.largest < numbers[-1] else [])]
    texts = ["", "../\0\x1b[2J%s{}\n", "\U0010ffff" * min(bounds.length, HUGE // 4), "x" * HUGE]
    return texts if field.type == Field.TYPE_STRING else [each.encode() for each in texts]


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)


def variants(usual: Message, only: tuple[str, ...] = (), path: str = "") -> Iterator[tuple[str, bytes]]:
    """Yield the name of a field, and an encoding of `usual` with an extreme value there. `only` names outer fields."""
    for field in usual.DESCRIPTOR.fields:
        # One message contains itself.
        if (only and field.name not in only) or f".{field.name}." in f"{path}.":
            continue
        rest: Any = type(usual)()
        rest.CopyFrom(usual)
        rest.ClearField(field.name)
        for name, data in _encodings(usual, field, f"{path}.{field.name}"):
            yield name, rest.SerializeToString() + data


def _encodings(usual: Any, field: Any, name: str) -> Iterator[tuple[str, bytes]]:
    value, tag = getattr(usual, field.name), _varint(field.number << 3 | 2)
    is_list = not isinstance(value, Message | int | float | str | bytes)
    if field.message_type is None:
        for each in _values(field):
            yield name, type(usual)(**{field.name: [each] if is_list else each}).SerializeToString()
        entry = type(usual)(**{field.name: _values(field)[:1]}).SerializeToString() if is_list else b""
    else:
        if isinstance(value, Mapping):
            value = [GetMessageClass(field.message_type)(key=key, value=each) for key, each in value.items()]
        first = next((each for each in value if isinstance(each, Message)), None) if is_list else value
        for inner, data in variants(first or GetMessageClass(field.message_type)(), (), name):
            yield inner, tag + _varint(len(data)) + data
        entry = tag + b"\0"
    if is_list:
        for count in {min(bounds_of(field).entries, HUGE // len(entry)), HUGE // len(entry)}:
            yield f"{name} * {count}", entry * count
