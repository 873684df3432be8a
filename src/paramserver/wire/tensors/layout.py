"""The order of named tensors in the flat vector that is sent and that the server updates, and the hash of θ."""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.system.mapped_files import row_blocks
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import TensorError
from paramserver.wire.limits import MAX_TOTAL_NAME_CHARS

Array = NDArray[Any]

#: Limits for layouts from peers, checked before anything is allocated.
MAX_TENSORS = 65_536
MAX_NAME = 256
MAX_DIMENSIONS = 8
MAX_ELEMENTS = 2**40

#: Block size for norms, in elements. A tensor may be split between servers at multiples of it. A power of two.
GRID = 65_536

#: `is_finite` checks arrays of up to this size value by value.
MAX_CHECKED_BY_VALUE = 1024


class Tensor(NamedTuple):
    """A named tensor and the index of its first element in the flat vector."""

    name: str
    shape: tuple[int, ...]
    offset: int

    @property
    def size(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)

    @property
    def place(self) -> slice:
        """The tensor's range in the flat vector."""
        return slice(self.offset, self.offset + self.size)


class Layout:
    """The tensors of θ back to back, in a fixed order, all of one dtype. It is empty if θ has only tables.

    Raises:
        TensorError: if names repeat or sizes are out of bounds.
    """

    def __init__(
        self, shapes: Iterable[tuple[str, Sequence[int]]], dtype: str | np.dtype[Any], whole: Layout | None = None
    ) -> None:
        self.dtype = np.dtype(dtype).newbyteorder("<")
        self.tensors: list[Tensor] = []
        names: set[str] = set()
        offset = 0
        for name, dimensions in shapes:
            shape = tuple(int(n) for n in dimensions)
            if not 1 <= len(name) <= MAX_NAME:
                raise TensorError(f"tensor name {name[:40]!r} has {len(name)} characters, allowed are 1 to {MAX_NAME}")
            if name in names:
                raise TensorError(f"tensor {name!r} is declared twice")
            # Zeros are left out, since numpy refuses huge dimensions even of empty tensors.
            if (
                len(shape) > MAX_DIMENSIONS
                or min(shape, default=0) < 0
                or math.prod(filter(None, shape)) > MAX_ELEMENTS
            ):
                raise TensorError(
                    f"tensor {name!r} has shape {shape}; allowed are up to {MAX_DIMENSIONS} dimensions "
                    f"and {MAX_ELEMENTS} elements"
                )
            names.add(name)
            tensor = Tensor(name, shape, offset)
            self.tensors.append(tensor)
            offset += tensor.size
            if len(names) > MAX_TENSORS or offset > MAX_ELEMENTS:
                raise TensorError(
                    f"{len(names)} tensors with {offset} elements; allowed are {MAX_TENSORS} and {MAX_ELEMENTS}"
                )
        if whole is None and (length := len(json.dumps([*names]))) > MAX_TOTAL_NAME_CHARS:
            raise TensorError(f"the names of the tensors take {length:,} bytes; the limit is {MAX_TOTAL_NAME_CHARS:,}")
        #: Elements of the flat vector.
        self.size = offset
        #: The whole layout (`self` unless this is a part), and the index at which this part starts in it.
        self.whole = whole or self
        self.start = 0
        #: False for the parts of a θ whose tensors are not cut at multiples of `GRID`.
        self.is_on_grid = True

    @classmethod
    def of(cls, arrays: Mapping[str, Array], dtype: str) -> Layout:
        """Return the layout of arrays, in the order of the mapping."""
        return cls(((name, array.shape) for name, array in arrays.items()), dtype)

    @classmethod
    def from_proto(cls, tensors: Iterable[pb.Tensor], dtype: str) -> Layout:
        """Return the layout that a peer describes."""
        return cls(((tensor.name, tensor.shape) for tensor in tensors), dtype)

    def to_proto(self) -> list[pb.Tensor]:
        """Return the protobuf form."""
        return [pb.Tensor(name=tensor.name, shape=tensor.shape) for tensor in self.tensors]

    def part_of(self, whole: Array) -> Array:
        """Return the slice of a whole vector that belongs to this part."""
        return whole[self.start : self.start + self.size]

    def views(self, flat: Array) -> dict[str, Array]:
        """Return the tensors as views of a flat vector of `size` elements."""
        return {tensor.name: flat[tensor.place].reshape(tensor.shape) for tensor in self.tensors}

    def locate(self, index: int) -> tuple[str, int]:
        """Return the name of the tensor at an index of the flat vector, and the index within the tensor."""
        tensor = next(tensor for tensor in reversed(self.tensors) if tensor.offset <= index)
        return tensor.name, index - tensor.offset

    def describe_not_finite(self, offset: int, values: Array) -> str:
        """Name the first value that is not finite; `values` begin at `offset`, counted from the start of this part."""
        index = int(np.argmin(np.isfinite(values)))
        name, element = self.whole.locate(self.start + offset + index)
        return f"tensor {name!r} holds {values[index]} at element {element}"


def pack(arrays: Mapping[str, Array], views: Mapping[str, Array], scale: float = 1.0) -> None:
    """Write `scale` times the arrays to views of a flat vector. Arrays that are already there are not copied."""
    for name, view in views.items():
        if scale != 1.0 or arrays[name] is not view:
            np.multiply(arrays[name], scale, out=view)


def add_scaled(arrays: Mapping[str, Array], views: Mapping[str, Array], scale: float) -> bool:
    """Add to views of a flat vector what `pack` would write, block by block; return whether that is all finite."""
    is_all_finite = True
    scratch = np.empty(GRID, next(iter(views.values())).dtype)
    for name, view in views.items():
        values = np.ravel(arrays[name])
        total = view.reshape(-1)
        for start in range(0, total.size, GRID):
            block = total[start : start + GRID]
            scaled = np.multiply(values[start : start + GRID], scale, out=scratch[: block.size])
            is_all_finite &= is_finite(scaled)
            block += scaled
    return is_all_finite


def read_values(payload: memoryview, dtype: np.dtype[Any], offset: int, size: int) -> Array:
    """Return the values of a chunk as a read-only view, after checking that they fit in a vector of `size` elements.

    Raises:
        TensorError: if the length is not a multiple of the item size, or the chunk does not fit.
    """
    count, rest = divmod(payload.nbytes, dtype.itemsize)
    if rest or not count:
        raise TensorError(f"a chunk of {payload.nbytes} bytes does not hold a whole number of {dtype.name} values")
    if offset + count > size:
        raise TensorError(f"a chunk of {count} values at offset {offset} does not fit in a vector of {size} values")
    return np.frombuffer(payload, dtype=dtype)


def read_only(values: Array) -> Array:
    """Return a view of an array that cannot be written."""
    view = values.view()
    view.flags.writeable = False
    return view


def is_finite(values: Array, squares: Callable[[Array], float] | None = None) -> bool:
    """Return whether no value is NaN or infinite; `squares` optionally replaces the function that sums their squares.

    A finite sum of squares proves it in one fast pass. Only if the sum overflows is every value checked. Short arrays
    are checked value by value, which is faster for them.
    """
    if values.size <= MAX_CHECKED_BY_VALUE:
        # Four times as fast as `all`, which is partly written in Python.
        return 0 not in np.isfinite(values).tobytes()
    # Use `vdot`, because `dot` would warn about an overflow that is harmless here.
    total = np.vdot(values, values) if squares is None else squares(values)
    return math.isfinite(total) or bool(np.isfinite(values).all())


def reordered(theta: Mapping[str, Array], first: Iterable[str]) -> dict[str, Array]:
    """Return θ with the tensors named in `first` at the front, in that order. Names that θ lacks are skipped."""
    return {name: theta[name] for name in (*first, *theta) if name in theta}


def magnitude(arrays: Iterable[Array]) -> float:
    """Return the largest absolute value in some arrays; 0 if they are empty, and infinity if one holds NaN."""
    largest = 0.0
    for values in arrays:
        highest = float(values.max(initial=0))
        if math.isnan(highest):
            return math.inf
        largest = max(largest, highest, -float(values.min(initial=0)))
    return largest


class StreamedTensor(NamedTuple):
    """A tensor that may not fit in memory. Its rows arrive in blocks, and can be read once."""

    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    blocks: Iterator[Array]

    @classmethod
    def of(cls, tensor: Array | StreamedTensor) -> StreamedTensor:
        """Return any tensor in this form."""
        if isinstance(tensor, StreamedTensor):
            return tensor
        values = np.asarray(tensor)
        rows = np.atleast_1d(values)
        if not rows.size:
            return cls(values.dtype, values.shape, iter(()))
        return cls(values.dtype, values.shape, (rows[block] for block in row_blocks(rows)))

    @property
    def nbytes(self) -> int:
        """The size of the values."""
        return self.dtype.itemsize * math.prod(self.shape)


def theta_sha256(theta: Mapping[str, Array | StreamedTensor]) -> str:
    """Return the SHA-256 of named tensors in hexadecimal.

    The tensors are hashed in the order of their names (by code point), each as one header line and its values. The
    header is the JSON list `["name", "dtype", [shape]]` as Python's `json.dumps` writes it (ASCII, a space after each
    comma) followed by a newline; the dtype is numpy's little-endian code such as `<f4`. The values are little-endian
    in C order.
    """
    digest = hashlib.sha256()
    for name in sorted(theta):
        values = StreamedTensor.of(theta[name])
        dtype = values.dtype.newbyteorder("<")
        digest.update(json.dumps([name, dtype.str, list(values.shape)]).encode() + b"\n")
        for block in values.blocks:
            digest.update(np.ascontiguousarray(block, dtype).data)
    return digest.hexdigest()
