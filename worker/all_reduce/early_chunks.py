"""A size-limited buffer for chunks that arrive before their attempt has begun, and so cannot be validated yet."""

from __future__ import annotations

from collections import Counter

from paramserver.worker.all_reduce.reduction import Chunk

#: One try at a round: the number of the round, and the number of the plan.
Attempt = tuple[int, int]

#: Memory overhead per chunk, in addition to its values.
_OVERHEAD_BYTES = 2048


class EarlyChunks:
    """Keeps chunks by their attempts, and counts the bytes of each sender."""

    def __init__(self) -> None:
        self._chunks: dict[Attempt, list[Chunk]] = {}
        self._bytes = Counter[str]()

    def add(self, attempt: Attempt, chunk: Chunk) -> None:
        """Keep a chunk."""
        self._chunks.setdefault(attempt, []).append(chunk)
        self._bytes[chunk.sender] += _cost(chunk)

    def pop(self, attempt: Attempt) -> list[Chunk]:
        """Remove and return the chunks of an attempt."""
        chunks = self._chunks.pop(attempt, [])
        for chunk in chunks:
            self._bytes[chunk.sender] -= _cost(chunk)
        return chunks

    def drop_before(self, round: int) -> None:
        """Drop the chunks of earlier rounds."""
        for attempt in [each for each in self._chunks if each[0] < round]:
            self.pop(attempt)

    def trim(self, max_bytes: int) -> str:
        """Above a limit, drop all chunks of the sender that has the most bytes, and return its name."""
        if self._bytes.total() <= max_bytes:
            return ""
        [(sender, _)] = self._bytes.most_common(1)
        for attempt in [*self._chunks]:
            for chunk in self.pop(attempt):
                if chunk.sender != sender:
                    self.add(attempt, chunk)
        return sender


def _cost(chunk: Chunk) -> int:
    return _OVERHEAD_BYTES + (chunk.data.size if chunk.whole is None else 0)
