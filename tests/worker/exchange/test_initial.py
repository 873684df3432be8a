"""The first parameters are sent as a flat vector that the worker never builds."""

from __future__ import annotations

import tracemalloc

import numpy as np
import pytest

from paramserver.wire.tensors.layout import GRID, Layout
from paramserver.wire.tensors.partitions import partition_layouts
from paramserver.worker.exchange.initial import chunks_of
from tests.support.jobs import make_job


@pytest.mark.parametrize("servers", [1, 3])
@pytest.mark.parametrize("rows", [0, GRID])
def test_the_chunks_of_all_servers_are_the_tensors_back_to_back(servers: int, rows: int) -> None:
    rng = np.random.default_rng(0)
    shapes = {"empty": (0,), "large": (rows, 5), "scalar": (), "also empty": (3, 0), "last": (1,)}
    arrays = {name: rng.normal(size=shape) for name, shape in shapes.items()}
    flat = np.array([value for each in arrays.values() for value in each.flat], np.float32)
    received = np.full_like(flat, np.nan)
    tracemalloc.start()
    try:
        for part in partition_layouts(Layout.of(arrays, "float32"), make_job(server={"servers": servers})):
            starts = []
            for start, chunk in chunks_of(arrays, part, 4000):
                assert (chunk.dtype, chunk.size) == (np.float32, min(1000, part.size - start))
                part.part_of(received)[start : start + chunk.size] = chunk
                starts.append(start)
            # A server without parameters needs a message too.
            assert starts[0] == 0
        assert not rows or tracemalloc.get_traced_memory()[1] < flat.nbytes / 4
    finally:
        tracemalloc.stop()
    np.testing.assert_array_equal(received, flat)
