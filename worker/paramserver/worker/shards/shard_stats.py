"""The statistics of a shard. The server combines those of all shards."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields

import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.moments import Moments


@dataclass(frozen=True, slots=True, eq=False)
class ShardStats:
    """The statistics of a shard. All fields but `moments` are those of the message `ShardStats`."""

    rows: int
    #: 0 if column numbers are hashes.
    features: int
    #: Number of different labels, see `paramserver.wire.labels`.
    classes: int
    #: None unless the job standardises or fills empty cells.
    moments: Moments | None
    #: The labels, unless they are 0 … classes − 1.
    labels: Sequence[int] = ()
    #: The names of the classes, if the label is text.
    names: Sequence[str] = ()
    #: Names of the features, name of the label, and warnings about the data.
    columns: Sequence[str] = ()
    label: str = ""
    notes: Sequence[str] = ()
    sparse: bool = False
    #: Number of rows in the whole source.
    source_rows: int = 0
    #: Digest of the files of the whole source; empty if it has none.
    source_version: str = ""
    #: The text columns.
    categories: Sequence[pb.Categories] = ()
    #: Sum of the weights; 0 if rows have none.
    weight: float = 0.0
    #: See `Source.dates` and `Source.label_type`.
    dates: Sequence[int] = ()
    label_type: str = ""

    def to_proto(self, shard: int, term: int = 0) -> pb.ShardStats:
        """Return the message; the moments are its payload."""
        counts = None if self.moments is None else self.moments.count
        values = {field.name: getattr(self, field.name) for field in fields(self) if field.name != "moments"}
        return pb.ShardStats(shard=shard, term=term, counts=counts if isinstance(counts, np.ndarray) else (), **values)
