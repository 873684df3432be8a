"""The server reads from a bundle's messages exactly the keys that each table was given."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.server.partition.embeddings.arriving import ArrivingRows
from paramserver.server.partition.embeddings.tablestore import TableStore
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import TensorError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import Table, initial_rows
from paramserver.worker.exchange.row_bundles import bundles_of
from tests.support.storage.tables import rows_in

TABLES = {f"t{number}": Table(dim, 1.0) for number, dim in enumerate([2, 1, 2, 2, 1, 2])}
STORE = TableStore(Job.from_dict({"task": {"use": "m"}, "data": {"source": "d"}}), TABLES, total_steps=1)


@given(st.dictionaries(st.sampled_from([*TABLES]), st.sets(st.integers(-5, 5))), st.integers(1, 30), st.booleans())
def test_rows_travel_both_ways_whatever_the_blocks_and_duplicates(chosen, max_rows, is_thinned):
    keys = {name: np.array(sorted(each), np.int64) for name, each in chosen.items()}
    bundles = bundles_of(TABLES, keys)
    if is_thinned:
        bundles = [each.select(np.flatnonzero(each.keys % 2)) for each in bundles]
        keys = {name: each[each % 2 == 1] for name, each in keys.items()}
    expected = {name: initial_rows(0, name, TABLES[name], each, STORE.dtype).tolist() for name, each in keys.items()}
    pulled = {}
    arriving = ArrivingRows()
    for bundle in bundles:
        rows = np.empty((bundle.keys.size, bundle.dim), STORE.dtype)
        for block in bundle.blocks(max_rows):
            own = bundle.keys[block.rows]
            rows[block.rows] = STORE.read(pb.PullRows(**block.tables), memoryview(own.tobytes()))
            for _ in range(2):
                message = pb.PushRows(count=own.size, offset=block.offset, **block.tables)
                arriving.add(message, memoryview(own.tobytes() + rows[block.rows].tobytes()), STORE)
        pulled |= bundle.split(rows)
    assert {name: each.tolist() for name, each in pulled.items()} == expected
    pushed = arriving.claim(0, 0, 0).parts(sum(each.size for each in keys.values()))
    assert sorted(rows_in(pushed)) == sorted(
        (int(name[1:]), key, row) for name in keys for key, row in zip(keys[name], expected[name], strict=True)
    )


@pytest.mark.parametrize(
    ("tables", "counts", "keys", "reason"),
    [
        ([2], [], [1, 2], "0 counts came for 1"),
        ([1], [1], [1, 2], "same dim"),
        ([3, 2], [1, 1], [1, 2, 3], "must ascend"),
        ([0], [1], [1, 2], "must ascend"),
        ([6], [1], [1, 2], "does not exist"),
        ([2], [0], [1, 2], "a table 0"),
        ([2], [3], [1, 2], "a table -1"),
        ([2], [2], [5, 1, 1], "key 1 follows 1"),
        ([2], [1], [5, 4, 9], "key 4 follows 5"),
    ],
)
def test_a_message_with_invalid_further_tables_is_refused(tables, counts, keys, reason):
    with pytest.raises(TensorError, match=reason):
        STORE.read(pb.PullRows(more_tables=tables, more_counts=counts), memoryview(np.array(keys, "<i8").tobytes()))
