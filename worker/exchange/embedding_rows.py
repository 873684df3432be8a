"""Pulls the rows of embedding tables that a batch needs from the servers that hold them, and pushes their gradients.

Rows are always sent in messages, even if the dense parameters are in shared memory.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.embeddings import Keys, Table, is_ascending
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.partitions import partition_of
from paramserver.worker.exchange.server import Server
from paramserver.worker.exchange.servers import Servers, gather_all

#: The keys that one server holds, by table: indices, or a slice of all of them, which copies nothing.
Share = dict[str, Array | slice]


@dataclass(frozen=True, slots=True)
class DistinctKeys:
    """The keys that a model has returned for a table, sorted and without duplicates."""

    #: Shape of the array that the model has returned.
    shape: tuple[int, ...]
    keys: Keys
    #: Index in `keys` of each key that the model has returned; None if the model's keys already equal `keys`.
    inverse: NDArray[Any] | None

    @classmethod
    def of(cls, model_keys: Keys) -> DistinctKeys:
        """Sort and deduplicate an array of keys of any shape."""
        if model_keys.ndim == 1 and is_ascending(model_keys):
            return cls(model_keys.shape, model_keys, None)
        keys, inverse = np.unique(model_keys.ravel(), return_inverse=True)
        return cls(model_keys.shape, keys, inverse.ravel())

    def spread(self, rows: Array) -> Array:
        """Expand the rows of `keys`, (n, dim), to a read-only array (*shape, dim) in the order of the model's keys."""
        spread = rows if self.inverse is None else rows[self.inverse]
        spread = spread.reshape(*self.shape, rows.shape[1])
        spread.flags.writeable = False
        return spread

    def gather(self, gradient: Array, scale: float) -> Array:
        """Return `scale` times the gradient of each of `keys`, shape (n, dim); `gradient` has the shape of `spread`.

        The gradients of a repeated key are added in their order, in float64.
        """
        dim = gradient.shape[-1]
        if self.inverse is None:
            return np.multiply(gradient, scale, order="C")
        flat_indices = self.inverse[:, None] * dim + np.arange(dim)
        weights = gradient.reshape(-1).astype(np.float64)
        total = np.bincount(flat_indices.ravel(), weights, self.keys.size * dim)
        return (total * scale).astype(gradient.dtype).reshape(self.keys.size, dim)


async def pull_rows(
    servers: Servers, assignment: pb.Assignment, tables: Mapping[str, Table], keys: Mapping[str, Keys]
) -> dict[str, Array]:
    """Return the rows of these keys by table, shape (n, dim), from the servers that hold them."""
    shares = _split_by_server(servers, keys)
    parts = await gather_all([server.pull_rows(assignment, tables, _select(keys, share)) for server, share in shares])
    if len(parts) == 1:
        return parts[0]
    rows = {name: np.empty((keys[name].size, part.shape[1]), part.dtype) for name, part in parts[0].items()}
    for part, (_, share) in zip(parts, shares, strict=True):
        for name, whole in rows.items():
            whole[share[name]] = part[name]
    return rows


async def push_rows(
    servers: Servers, assignment: pb.Assignment, keys: Mapping[str, Keys], sums: Mapping[str, Array]
) -> list[int]:
    """Send the gradients of rows for the next push, and return how many each server received."""
    shares = _split_by_server(servers, keys)
    return await gather_all(
        [server.push_rows(assignment, _select(keys, share), _select(sums, share)) for server, share in shares]
    )


def _split_by_server(servers: Servers, keys: Mapping[str, Keys]) -> list[tuple[Server, Share]]:
    if len(servers) == 1:
        return [(servers.first, dict.fromkeys(keys, slice(None)))]
    owners = {name: partition_of(each, len(servers)) for name, each in keys.items()}
    return [
        (server, {name: np.flatnonzero(each == number) for name, each in owners.items()})
        for number, server in enumerate(servers)
    ]


def _select(arrays: Mapping[str, Array], share: Share) -> dict[str, Array]:
    return {name: values[share[name]] for name, values in arrays.items()}
