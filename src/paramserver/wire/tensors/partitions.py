"""How θ is divided over several servers.

The flat vector is cut into consecutive ranges, one for each server. Embedding tables are divided by their keys.
"""

from __future__ import annotations

import itertools
import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.system.mapped_files import row_blocks
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.codecs.int8 import BUCKET
from paramserver.wire.tensors.embeddings import Keys, mix
from paramserver.wire.tensors.layout import GRID, Layout


class Place(NamedTuple):
    """The server that holds part `partition` of `partitions` parts of θ. Number 0 is the coordinator."""

    partition: int = 0
    partitions: int = 1

    def __str__(self) -> str:
        if self.partitions == 1:
            return "a server that holds all of θ"
        return f"partition {self.partition} of {self.partitions}"

    def check(self, join: pb.Join) -> None:
        """Check that a worker expects this server.

        Raises:
            ProtocolError: if it expects another one.
        """
        expected = Place(join.partition, join.partitions or 1)
        if expected != self:
            raise ProtocolError(
                f"this is {self}, but the worker expects {expected}; "
                "name all servers, the coordinator first and the others in its order: --server ADDR,ADDR…"
            )


#: A server that holds all of θ.
ALONE = Place()


def partition_layouts(layout: Layout, job: Job) -> list[Layout]:
    """Return the parts of θ on the servers of a job. For L-BFGS, which needs all of θ, server 0 holds everything."""
    if job.optimizer.uses_line_search:
        return [layout, *(_part(layout, layout.size, layout.size) for _ in range(1, job.server.servers))]
    if job.wire.pulls_changes and job.server.servers > 1:
        return _in_buckets(layout, job.server.servers)
    return divide(layout, job.server.servers)


def _in_buckets(layout: Layout, partitions: int) -> list[Layout]:
    """Return parts that split no bucket of `int8` or `int4`, because a server needs all its values to round them."""
    length = math.ceil(layout.size / (partitions * BUCKET)) * BUCKET
    cuts = [min(number * length, layout.size) for number in range(partitions + 1)]
    parts = [_part(layout, start, stop) for start, stop in itertools.pairwise(cuts)]
    for part in parts:
        part.is_on_grid = False
    return parts


def divide(layout: Layout, partitions: int) -> list[Layout]:
    """Return consecutive parts of a layout, of about equal size; a tensor that is cut is flat in each part.

    The cuts depend only on the shapes and the number of partitions. Within a tensor they lie at multiples of `GRID`
    elements, so that every part can sum its own blocks. If θ is too small for that, they can lie anywhere; if it has
    fewer elements than partitions, the last parts are empty.
    """
    if partitions == 1:
        return [layout]
    if not layout.size:
        return [layout] * partitions
    ideal = [layout.size * number // partitions for number in range(1, partitions)]
    cuts = [0, *(_nearest_cut(layout, place) for place in ideal), layout.size]
    is_on_grid = all(start < stop for start, stop in itertools.pairwise(cuts))
    if not is_on_grid:
        single_elements = [min(number, layout.size) for number in range(partitions + 1)]
        cuts = [0, *ideal, layout.size] if layout.size >= partitions else single_elements
    parts = [_part(layout, start, stop) for start, stop in itertools.pairwise(cuts)]
    for part in parts:
        part.is_on_grid = is_on_grid
    return parts


def _nearest_cut(layout: Layout, place: int) -> int:
    """Return the allowed cut position nearest to `place`."""
    tensor = next(tensor for tensor in layout.tensors if tensor.offset + tensor.size > place)
    return min(tensor.offset + (place - tensor.offset + GRID // 2) // GRID * GRID, tensor.offset + tensor.size)


def _part(layout: Layout, start: int, stop: int) -> Layout:
    shapes = []
    for tensor in layout.tensors:
        first = max(start, tensor.offset)
        end = min(stop, tensor.offset + tensor.size)
        if first < end:
            shapes.append((tensor.name, tensor.shape if end - first == tensor.size else (end - first,)))
    part = Layout(shapes, layout.dtype, whole=layout)
    part.start = start
    return part


def partition_of(keys: Keys, partitions: int) -> NDArray[np.int64]:
    """Return the partition, 0 … partitions − 1, that has the row of each key.

    It depends on the upper half of the mixed bits. The hash index of a table uses the lower half.
    """
    upper = mix(keys.view(np.uint64)) >> np.uint64(32)
    return ((upper * np.uint64(partitions)) >> np.uint64(32)).view(np.int64)


def rows_by_partition(keys: Keys, partitions: int) -> NDArray[np.int64]:
    """Return how many of these keys each partition has, shape (partitions,)."""
    counts = np.zeros(partitions, np.int64)
    for block in row_blocks(keys):
        counts += np.bincount(partition_of(keys[block], partitions), minlength=partitions)
    return counts
