"""Compares the data of two processes, and tells different values from different rounding.

Two types of processor may compute the same data, such as seeded noise, with different last bits. So the digest of
data with floating-point values has a hash of all bits, and after it what rounding does not change:

    HASH_OF_ALL HASH_WITHOUT_FLOATS DIRECTION SIZE TOLERANCE

DIRECTION is a fixed random projection of the normalised arrays, and SIZE a weighted sum of their lengths' logarithms.
"""

from __future__ import annotations

import logging
import math
from typing import Any

import numpy as np
import torch

from paramserver.torch.loop.state.digest import digest
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

ROUNDING_WARNING = (
    "the data differs very slightly between processes or from the saved run, as it does when another type of CPU "
    "rounds it. Training continues, but cannot be repeated bit for bit"
)

#: The relative error that counts as rounding, unless the dtype is less precise. It is about 100 times that of float32.
_TOLERANCE = 1e-5

#: A block is scaled logarithmically if its root mean square exceeds this, which widens its tolerance about 100 times.
#: The value is unusual, so that real data rarely lies on the threshold.
_LARGE = 11.3

#: The weights of the projection. They stay away from 0, so that every value counts. The numbers of `RandomState` are
#: the same in every version of numpy.
_DRAWN = np.random.RandomState(0).random_sample(1 << 14) - 0.5
_WEIGHTS = 2 * _DRAWN + 0.5 * np.sign(_DRAWN)


def data_digest(value: object) -> str:
    """Return the digest of tensors, arrays, numbers and text, in any mappings and sequences."""
    floats: list[Any] = []
    rest = digest(value, floats).hex()[:12]
    if not floats:
        return rest
    arrays = [each for each in floats if isinstance(each, torch.Tensor | np.ndarray)]
    if numbers := [each for each in floats if isinstance(each, float | np.floating)]:
        arrays.append(np.array(numbers, np.float64))
    direction = size = variance = 0.0
    for number, array in enumerate(arrays):
        projection, length = _project(array)
        if 0 < length < math.inf:
            direction += _weight(number) * projection / length
            size += _weight(number) * math.log(length)
            variance += max(_TOLERANCE, _precision(array)) ** 2
    return f"{digest([rest, arrays]).hex()[:12]} {rest} {direction:.9f} {size:.9f} {4 * math.sqrt(variance):.2g}"


def exact(value: Any) -> Any:
    """Return the part of a digest that is equal for equal bits on every machine. Other values stay as they are."""
    return value.partition(" ")[0] if isinstance(value, str) else value


def is_same_data(first: Any, second: Any) -> bool:
    """Return whether two digests or counts describe the same data. Warn if that is true only apart from rounding."""
    if exact(first) == exact(second):
        return True
    if not (" " in str(first) and " " in str(second)):
        return False
    _, rest, direction, size, tolerance = first.split()
    _, other_rest, other_direction, other_size, _ = second.split()
    distance = max(abs(float(direction) - float(other_direction)), abs(float(size) - float(other_size)))
    if rest != other_rest or distance >= float(tolerance):
        return False
    warn_once(log, ROUNDING_WARNING)
    return True


def _weight(number: int) -> float:
    return float(_WEIGHTS[-1 - number % len(_WEIGHTS)])


def _precision(array: Any) -> float:
    return float((torch.finfo if isinstance(array, torch.Tensor) else np.finfo)(array.dtype).eps)


def _project(array: Any) -> tuple[float, float]:
    """Return an array's product with the weights, and its length. Values that are not finite count as 0."""
    is_tensor = isinstance(array, torch.Tensor)
    flat: Any = (array.detach().cpu() if is_tensor else np.asarray(array)).reshape(-1)
    projection = squares = 0.0
    # In blocks, so that a large batch is never copied as a whole.
    for number, start in enumerate(range(0, len(flat), len(_WEIGHTS))):
        block = flat[start : start + len(_WEIGHTS)]
        values = block.double().numpy() if is_tensor else block.astype(np.float64)
        with np.errstate(all="ignore"):
            if not math.isfinite(square := values @ values):
                values = np.nan_to_num(values, posinf=0, neginf=0)
                square = values @ values
            if square > len(values) * _LARGE**2:
                # Otherwise a column of large numbers, such as timestamps, would hide differences in the other columns.
                values = np.arcsinh(values)
                square = values @ values
            projection += _weight(number) * float(values @ _WEIGHTS[: len(values)])
        squares += float(square)
    return projection, math.sqrt(squares)
