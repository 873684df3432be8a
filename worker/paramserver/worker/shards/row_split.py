"""Which rows of the data belong to which shard."""

from __future__ import annotations

from collections.abc import Sequence
from fractions import Fraction

from paramserver.wire.errors import DataError
from paramserver.wire.job import DataSection


def own_range(data: DataSection, shard: int, rows: int) -> tuple[int, int]:
    """Return (start, stop) of a shard in a source with these rows. The shard of a site is its whole source."""
    return (0, rows) if data.sites else shard_range(rows, data.shards, shard, data.shard_weights)


def shard_range(rows: int, shards: int, shard: int, weights: Sequence[float] = ()) -> tuple[int, int]:
    """Return (start, stop) of the rows that belong to a shard.

    Sizes differ by at most one row, or are proportional to `weights`.

    Raises:
        DataError: if a shard would be empty.
    """
    if not 0 <= shard < shards:
        raise DataError(f"shard {shard} does not exist: the job has shards 0 to {shards - 1}")
    if shards > rows:
        raise DataError(
            f"{shards} shards are more than the {rows} rows of data: every shard needs a row; "
            f"set data.shards = {rows} or less"
        )
    if not weights:
        return shard * rows // shards, (shard + 1) * rows // shards
    # Fractions are exact, so all machines round alike.
    shares = [Fraction(weight) for weight in weights]
    total, before = sum(shares), sum(shares[:shard])
    start, stop = int(rows * before / total), int(rows * (before + shares[shard]) / total)
    if start == stop:
        raise DataError(
            f"shard {shard} with weight {weights[shard]:g} of {float(total):g} gets none of the {rows} rows of data:"
            " every shard needs a row"
        )
    return start, stop
