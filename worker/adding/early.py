"""Pieces that arrive before a process has begun their attempt. They cannot be checked yet, so they are limited."""

from __future__ import annotations

from collections import Counter

from paramserver.worker.adding.adder import Piece

#: One try at a round: its number, and that of the plan.
Attempt = tuple[int, int]

#: The memory of a piece besides its values.
_OVERHEAD_BYTES = 2048


class EarlyPieces:
    """Keeps pieces by their attempts, and counts the bytes of each sender."""

    def __init__(self) -> None:
        self._pieces: dict[Attempt, list[Piece]] = {}
        self._bytes = Counter[str]()

    def add(self, attempt: Attempt, piece: Piece) -> None:
        """Keep a piece."""
        self._pieces.setdefault(attempt, []).append(piece)
        self._bytes[piece.sender] += _cost(piece)

    def pop(self, attempt: Attempt) -> list[Piece]:
        """Remove and return the pieces of an attempt."""
        for piece in (pieces := self._pieces.pop(attempt, [])):
            self._bytes[piece.sender] -= _cost(piece)
        return pieces

    def drop_before(self, round: int) -> None:
        """Drop the pieces of earlier rounds."""
        for attempt in [each for each in self._pieces if each[0] < round]:
            self.pop(attempt)

    def trim(self, most_bytes: int) -> str:
        """Above a limit, drop all pieces of the sender that has the most bytes, and return its name."""
        if self._bytes.total() <= most_bytes:
            return ""
        [(sender, _)] = self._bytes.most_common(1)
        for attempt in [*self._pieces]:
            for piece in self.pop(attempt):
                if piece.sender != sender:
                    self.add(attempt, piece)
        return sender


def _cost(piece: Piece) -> int:
    return _OVERHEAD_BYTES + (piece.data.size if piece.whole is None else 0)
