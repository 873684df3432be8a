"""The advice for keys that are not integers."""

from __future__ import annotations

from typing import Any

import numpy as np


def key_advice(table: str, keys: Any) -> str:
    """Say how to turn ids that are not 64-bit integers into the keys of a table."""
    hashing = (
        f"To turn a flat list of ids into keys, use ps.hash_keys({table!r}, ids); convert ids such as bytes, tuples or "
        "UUIDs with str() first. Do not use Python's hash(), which differs between processes"
    )
    try:
        array = np.asarray(keys)
    except (ValueError, TypeError, RuntimeError):
        return hashing
    if array.dtype.kind not in "iuf" or not (array == array.round()).all():
        return hashing
    if array.dtype.kind == "f" and (abs(array) >= 2.0 ** (np.finfo(array.dtype).nmant + 1)).any():
        return f"Floats this large may have lost digits, so keep the ids as integers or text from the start. {hashing}"
    return f"These are whole numbers, so convert them with np.asarray(keys, np.int64). {hashing}"
