"""Checks a message from a peer against `wire.limits`. A field that the table does not name gets the default limits."""

from __future__ import annotations

from collections.abc import Mapping, MutableSequence, Sequence
from functools import cache
from typing import Any, NamedTuple

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message

from paramserver.v1.pull_push_pb2 import Tensor
from paramserver.wire import limits
from paramserver.wire.errors import RequestError

#: Decoding a message of up to this size needs at most a few megabytes, regardless of its content.
SMALL_BYTES = 1 << 16

# Wire types of protobuf.
_VARINT = 0
_LENGTH_DELIMITED = 2
#: The size of each wire type that has a fixed size.
_FIXED_BYTES = {1: 8, 5: 4}


class Bounds(NamedTuple):
    """The limits of one field."""

    name: str
    entries: int
    length: int
    #: None if any number is allowed.
    largest: float | None
    is_shortened: bool


@cache
def bounds_of(field: FieldDescriptor) -> Bounds:
    """Return the limits of a field."""
    name = ".".join(field.full_name.split(".")[-2:])

    def find(table: Mapping[str, Any], default: int | None) -> Any:
        return table.get(name, table.get(field.name, default))

    is_counter = field.type in (field.TYPE_UINT32, field.TYPE_UINT64)
    entries = find(limits.ENTRY_LIMITS, limits.MAX_ENTRIES)
    length = find(limits.LENGTH_LIMITS, limits.MAX_NAME_CHARS)
    largest = find(limits.VALUE_LIMITS, limits.MAX_COUNT if is_counter else None)
    return Bounds(name, entries, length, largest, field.name in limits.TRUNCATED_FIELDS)


def check_fields(message: Message) -> None:
    """Check all fields of a message. Shorten its long descriptions and drop its unknown fields, in place.

    Raises:
        RequestError: with the field, its size or value, and the limit.
    """
    message.DiscardUnknownFields()
    _check_message(message)


def _check_message(message: Message) -> None:
    for field, value in _fields_to_check(message):
        bounds = bounds_of(field)
        if isinstance(value, str) and bounds.is_shortened:
            setattr(message, field.name, value[: bounds.length])
        elif isinstance(value, int | float | str | bytes | Message):
            _check_value(value, bounds)
        elif len(value) > bounds.entries:
            raise RequestError(f"{bounds.name} has {len(value):,} entries, but the limit is {bounds.entries:,}")
        elif bounds.is_shortened and isinstance(value, MutableSequence):
            value[:] = [text[: bounds.length] for text in value]
        elif bounds.entries < limits.UNLIMITED:
            entries = (*value, *value.values()) if isinstance(value, Mapping) else value
            for entry in entries:
                _check_value(entry, bounds)


def _fields_to_check(message: Message) -> Sequence[tuple[Any, Any]]:
    if not isinstance(message, Tensor):
        return message.ListFields()
    # Leave out the bytes of a tensor: they have no limit, and reading them would copy them.
    return [(field, getattr(message, field.name)) for field in message.DESCRIPTOR.fields if field.name != "data"]


def _check_value(value: float | str | bytes | Message, bounds: Bounds) -> None:
    if isinstance(value, int | float):
        if bounds.largest is not None and not 0 <= value <= bounds.largest:
            raise RequestError(f"{bounds.name} is {value:,}, but must be between 0 and {bounds.largest:,}")
    elif isinstance(value, Message):
        _check_message(value)
    elif len(value) > bounds.length:
        unit = "characters" if isinstance(value, str) else "bytes"
        raise RequestError(f"{bounds.name} has {len(value):,} {unit}, but the limit is {bounds.length:,}")


def check_encoding(data: bytes, kind: type[Message]) -> None:
    """Count the fields of a large message before it is decoded, since two bytes can encode an empty inner message.

    Raises:
        DecodeError, IndexError: if it has too many, or is malformed.
    """
    pending: list[tuple[Any, int, int]] = [(kind.DESCRIPTOR, 0, len(data))] if len(data) > SMALL_BYTES else []
    fields = nested = 0
    while pending:
        descriptor, position, end = pending.pop()
        inner_types = _inner_types(descriptor)
        max_fields = limits.MAX_FIELDS if _has_long_lists(descriptor) else limits.MAX_NESTED
        max_fields = min(fields + max_fields, limits.MAX_FIELDS)
        while position < end:
            tag, position = read_varint(data, position)
            if tag & 7 in _FIXED_BYTES:
                position += _FIXED_BYTES[tag & 7]
            elif tag & 7 == _VARINT:
                _, position = read_varint(data, position)
            elif tag & 7 == _LENGTH_DELIMITED:
                length, start = read_varint(data, position)
                position = start + length
                if (field_type := inner_types.get(tag >> 3)) is not None:
                    nested += 1
                    if _inner_types(field_type) or not _has_long_lists(field_type):
                        pending.append((field_type, start, position))
            else:
                raise DecodeError(f"it has a field of wire type {tag & 7}")
            fields += 1
            if fields > max_fields or nested > limits.MAX_NESTED:
                raise DecodeError("it has too many fields")


@cache
def _inner_types(descriptor: Any) -> dict[int, Any]:
    return {field.number: field.message_type for field in descriptor.fields if field.message_type}


@cache
def _has_long_lists(descriptor: Any) -> bool:
    return any(bounds_of(field).entries == limits.UNLIMITED for field in descriptor.fields)


def read_varint(data: bytes | memoryview, position: int) -> tuple[int, int]:
    """Return a number in protobuf's encoding, and the position after it.

    Raises:
        DecodeError, IndexError: if it does not end.
    """
    value = shift = 0
    while (byte := data[position]) >= 0x80:
        value |= (byte & 0x7F) << shift
        shift += 7
        position += 1
        if shift > 63:
            raise DecodeError("a number has more than ten bytes")
    return value | byte << shift, position + 1
