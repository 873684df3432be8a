"""What the bytes of a round's vector mean, and how two vectors are added. Both classes implement `VectorEncoding`.

Every sum is rounded to the type on the wire, whether it is sent or not. The result is thus the same in any process.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from paramserver.wire.tensors.codecs import Origin, codec_named
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.sum_tree import Node

#: The numpy dtype for each PyTorch dtype. int16 stands in for bfloat16, which numpy lacks.
_NUMPY_DTYPES: dict[torch.dtype, Any] = {torch.float64: np.float64, torch.float32: np.float32, torch.bfloat16: np.int16}

#: The number of values that a codec encodes together.
_BLOCK_SIZE = 1 << 15


def tensor_of(data: Array, dtype: torch.dtype) -> torch.Tensor:
    """Return a flat view of bytes."""
    tensor = torch.from_numpy(data.view(_NUMPY_DTYPES[dtype]))
    return tensor if tensor.dtype == dtype else tensor.view(dtype)


class Floats:
    """Tensors of float64, float32 and bfloat16, given by their types and sizes. NaN and infinity add up as usual."""

    unit = 64

    def __init__(self, tensors: Sequence[tuple[torch.dtype, int]]) -> None:
        self.dtypes = [dtype for dtype, _ in tensors]
        self.nbytes = 0
        #: The byte range of each tensor.
        self.places = [slice(0)] * len(tensors)
        #: The byte range of all tensors of each type. The widest type comes first, so all tensors are aligned.
        self._ranges: list[tuple[torch.dtype, int, int]] = []
        for dtype in _NUMPY_DTYPES:
            start = self.nbytes
            # Lay the tensors out in reverse, the order in which a backward pass usually produces their gradients.
            for number in reversed([n for n, each in enumerate(self.dtypes) if each == dtype]):
                self.places[number] = slice(self.nbytes, self.nbytes + tensors[number][1] * dtype.itemsize)
                self.nbytes = self.places[number].stop
            self._ranges.append((dtype, start, self.nbytes))

    @np.errstate(all="ignore")
    def add(self, left: Array, right: Array, out: Array, start: int, _node: Node) -> None:
        """Add two chunks that begin at byte `start`, in the types of their tensors."""
        for dtype, first, end in self._ranges:
            span = slice(max(first - start, 0), min(end - start, out.size))
            if span.start >= span.stop:
                continue
            if dtype == torch.bfloat16:
                torch.add(tensor_of(left[span], dtype), tensor_of(right[span], dtype), out=tensor_of(out[span], dtype))
            else:
                np.add(*(each[span].view(_NUMPY_DTYPES[dtype]) for each in (left, right, out)))


class Quantized:
    """`size` values of float32 in a codec of `wire.push`. The random bits for rounding follow from `step`."""

    def __init__(self, size: int, codec: str, step: int) -> None:
        self._size = size
        self._codec = codec_named(codec)
        self._step = step
        self.unit, rest = (
            4 * n if self._codec is None else self._codec.nbytes(n) for n in (_BLOCK_SIZE, size % _BLOCK_SIZE)
        )
        self.nbytes = size // _BLOCK_SIZE * self.unit + rest

    def encode(self, values: Array, out: Array, start: int, node: Node) -> None:
        """Write the values of a node whose bytes begin at `start`."""
        for number, first in enumerate(range(0, values.size, _BLOCK_SIZE)):
            block = values[first : first + _BLOCK_SIZE]
            data = out[number * self.unit :][: self.unit]
            if self._codec is None:
                data[:] = block.view(np.uint8)
            else:
                offset = start // self.unit * _BLOCK_SIZE + first
                self._codec.encode(block, data, Origin(0, node[0], self._step, offset, node[1]))

    def decode(self, encoded: Array, out: Array) -> None:
        """Undo `encode`."""
        for number, first in enumerate(range(0, out.size, _BLOCK_SIZE)):
            block = out[first : first + _BLOCK_SIZE]
            data = encoded[number * self.unit :][: self.unit]
            if self._codec is None:
                block[:] = data.view(np.float32)
            else:
                self._codec.decode(data.data, block)

    def add(self, left: Array, right: Array, out: Array, start: int, node: Node) -> None:
        """Decode two chunks that begin at byte `start`, add them, and encode the sum."""
        blocks = (out.size + self.unit - 1) // self.unit
        count = min(blocks * _BLOCK_SIZE, self._size - start // self.unit * _BLOCK_SIZE)
        first, second = np.empty((2, count), np.float32)
        self.decode(left, first)
        self.decode(right, second)
        self.encode(first + second, out, start, node)
