"""A hash index from keys to rows, with open addressing and triangular probing.

The index holds only places (4 bytes a slot); the keys are in the table's own column. All keys of a batch are looked up
at once in numpy. A compiled loop over the keys is no faster, since both wait for memory.

Source: Knuth, "The Art of Computer Programming", volume 3, section 6.4.
"""

from __future__ import annotations

import os

import numpy as np
from numpy.typing import NDArray

from paramserver.wire.tensors.embeddings import Keys, mix
from paramserver.wire.tensors.layout import Array

#: Maximum load factor. Every round of probing costs numpy calls, however few keys are left. At this load a batch of
#: thousands needs about a dozen rounds.
MAX_LOAD = 0.5
#: Places are int32.
MAX_ROWS = 2**31 - 1

_MIN_SLOTS = 1024
#: Keys inserted at once when the index grows, which bounds the temporary memory.
_BLOCK = 1 << 20
_EMPTY = -1

Places = NDArray[np.int64]


class KeyIndex:
    """Maps keys to places 0, 1, 2, … in a column of keys, which the owner keeps and passes to every call.

    The column has room for at least one key. Values beyond the added keys are ignored.
    """

    def __init__(self) -> None:
        self._slots = np.full(_MIN_SLOTS, _EMPTY, np.int32)
        # Secret, so that no client can choose keys that all collide.
        self._secret = np.frombuffer(os.urandom(8), np.uint64)

    def find(self, column: Array, keys: Keys) -> Places:
        """Return the place of every key, shape (n,), or −1 where it is absent."""
        slots = self._slots
        mask = self._slots.size - 1
        slot = self._first_slots(keys)
        places = slots[slot].astype(np.int64)
        # Keys whose slot holds another key probe the next one. Fewer and fewer keys are left.
        unresolved = np.flatnonzero((places >= 0) & (column.take(places, mode="clip") != keys))
        slot = slot[unresolved]
        step = 0
        while unresolved.size:
            step += 1
            slot = (slot + step) & mask
            place = slots[slot].astype(np.int64)
            places[unresolved] = place
            collisions = np.flatnonzero((place >= 0) & (column.take(place, mode="clip") != keys[unresolved]))
            unresolved = unresolved[collisions]
            slot = slot[collisions]
        return places

    def add(self, column: Array, start: int, stop: int) -> None:
        """Add the keys at the places start … stop − 1, which must be new."""
        if stop > MAX_ROWS:
            raise OverflowError(f"{stop} rows are more than the {MAX_ROWS} of a table")
        slots = self._slots.size
        while stop > MAX_LOAD * slots:
            slots *= 2
        if slots > self._slots.size:
            self._slots = np.full(slots, _EMPTY, np.int32)
            start = 0
        self._put(column, start, stop)

    def rebuild(self, column: Array, rows: int) -> None:
        """Index only the keys at the places 0 … rows − 1."""
        self._slots[:] = _EMPTY
        self._put(column, 0, rows)

    def _put(self, column: Array, start: int, stop: int) -> None:
        slots = self._slots
        mask = self._slots.size - 1
        for first in range(start, stop, _BLOCK):
            places = np.arange(first, min(first + _BLOCK, stop), dtype=np.int32)
            slot = self._first_slots(column[places])
            step = 0
            while places.size:
                step += 1
                free = slots[slot] == _EMPTY
                slots[slot[free]] = places[free]
                # If several keys compete for a slot, the last one wins. The others probe the next slot.
                lost = slots[slot] != places
                places = places[lost]
                slot = (slot[lost] + step) & mask

    def _first_slots(self, keys: Keys) -> Places:
        """Return the first slot of each key. The number of slots is a power of two."""
        return (mix(keys.view(np.uint64) ^ self._secret) & np.uint64(self._slots.size - 1)).view(np.int64)
