"""Turns the cells of a column into the keys of an embedding table. docs/job-file.md has the formula."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.tabular.columns.cells import string_array, text_bytes
from paramserver.wire.tensors.embeddings import GOLDEN_GAMMA, Keys, mix

#: A key fits in a float64 exactly, so a hashed column is stored like any other.
KEY_BITS = 53
#: Element n keeps the first n bytes of a little-endian word.
_MASKS = np.array([(1 << 8 * count) - 1 for count in range(9)], np.uint64)


def hash_cells(column: str, strings: Any) -> Keys:
    """Return a key below 2⁵³ for each cell of an Arrow array of text. A missing cell counts as empty text.

    All cells are hashed together, eight bytes at a time, so no cell becomes a Python string.
    """
    content, starts, lengths = text_bytes(strings)
    padded = np.concatenate([content, np.zeros(8, np.uint8)])
    # Element n is the word that begins at byte n.
    words: NDArray[np.uint64] = np.ndarray((len(content) + 1,), "<u8", padded, strides=(1,))
    seed = np.frombuffer(hashlib.blake2b(column.encode(), digest_size=8).digest(), "<u8")
    hashes = mix((seed + lengths.view(np.uint64) * GOLDEN_GAMMA) ^ (words[starts] & _MASKS[np.minimum(lengths, 8)]))
    longer = np.flatnonzero(lengths > 8)
    done = 8
    while longer.size:
        remaining = lengths[longer] - done
        hashes[longer] = mix(hashes[longer] ^ (words[starts[longer] + done] & _MASKS[np.minimum(remaining, 8)]))
        longer = longer[remaining > 8]
        done += 8
    return (hashes >> np.uint64(64 - KEY_BITS)).view(np.int64)


def hash_categories(column: str, categories: Sequence[str]) -> Keys:
    """Return the key of each category of a column."""
    return hash_cells(column, string_array(*categories))
